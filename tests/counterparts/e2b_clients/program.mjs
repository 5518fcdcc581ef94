// A program written for E2B in JavaScript: it uses the unmodified packages and knows nothing of Blixard.
import assert from 'node:assert/strict'
import { CommandExitError, NotFoundError, TimeoutError } from 'e2b'
import { Sandbox } from '@e2b/code-interpreter'

const parts = {
  async commands(box) {
    const done = await box.commands.run('echo hi; pwd; echo bad >&2', { envs: { MODE: 'fast' } })
    assert.deepEqual([done.stdout, done.stderr, done.exitCode], ['hi\n/home/user\n', 'bad\n', 0])
    await assert.rejects(box.commands.run('exit 3'), (error) => error instanceof CommandExitError && error.exitCode === 3)
  },

  async streams(box) {
    let said = ''
    const cat = await box.commands.run('cat', { background: true, stdin: true, onStdout: (text) => { said += text } })
    assert.deepEqual((await box.commands.list()).map((item) => item.pid), [cat.pid])
    await box.commands.sendStdin(cat.pid, 'one\n')
    while (said !== 'one\n') await new Promise((resolve) => setTimeout(resolve, 20))
    assert.equal(await box.commands.kill(cat.pid), true)
    await assert.rejects(cat.wait())
    assert.equal(await box.commands.kill(cat.pid), false)
  },

  async files(box) {
    await box.files.write('notes/a.txt', 'hello')
    assert.equal(await box.files.read('/home/user/notes/a.txt'), 'hello')
    const written = await box.files.write([{ path: 'b', data: 'b' }, { path: '/tmp/c', data: 'c' }])
    assert.deepEqual(written.map((item) => item.path), ['/home/user/b', '/tmp/c'])
    assert.deepEqual((await box.files.list('notes')).map((item) => item.name), ['a.txt'])
    assert.equal((await box.files.rename('b', 'notes/b')).path, '/home/user/notes/b')
    assert.equal(await box.files.exists('b'), false)
    await box.files.remove('notes')
    await assert.rejects(box.files.read('notes/a.txt'), NotFoundError)
  },

  async watching(box) {
    await box.files.makeDir('watched')
    let tell
    const seen = new Promise((resolve) => { tell = resolve })
    const watcher = await box.files.watchDir('watched', (event) => tell([event.name, event.type]))
    await box.files.write('watched/new', '1')
    assert.deepEqual(await seen, ['new', 'create'])
    await watcher.stop()
  },

  async terminals(box) {
    let said = ''
    const shell = await box.pty.create({ cols: 100, rows: 40, onData: (data) => { said += Buffer.from(data) } })
    await box.pty.sendInput(shell.pid, Buffer.from('stty size; exit\n'))
    await shell.wait()
    assert.match(said, /40 100/)
  },

  async code(box) {
    const first = await box.runCode('x = 20\nprint("one")\nx + 22')
    assert.deepEqual([first.text, first.logs.stdout], ['42', ['one\n']])
    assert.equal((await box.runCode('1 / 0')).error.name, 'ZeroDivisionError')
    const context = await box.createCodeContext({ cwd: '/tmp' })
    assert.equal((await box.runCode('import os; os.getcwd()', { context })).text, '/tmp')
    await assert.rejects(box.runCode('while True: pass', { timeoutMs: 1500 }), TimeoutError)
    assert.equal((await box.runCode('x')).text, '20')
  },

  async pause(box) {
    await box.files.write('kept', 'yes')
    await (box.pause ?? box.betaPause).call(box)
    assert.equal(await box.isRunning(), false)
    const again = await Sandbox.connect(box.sandboxId)
    assert.equal(await again.files.read('kept'), 'yes')
  },

  async ended(box) {
    assert.equal(await box.kill(), true)
    assert.equal(await box.isRunning(), false)
    await assert.rejects(box.commands.run('true'), (error) => error instanceof TimeoutError || error.name === 'SandboxNotFoundError') // by version
    await assert.rejects(Sandbox.connect(box.sandboxId), NotFoundError)
  },
}

const box = await Sandbox.create({ timeoutMs: 300_000 })
let failed = 0
for (const [name, part] of Object.entries(parts)) {
  try {
    await part(box)
    console.log('passed', name)
  } catch (error) {
    failed = 1
    console.log('failed', name, error)
  }
}
process.exit(failed)
