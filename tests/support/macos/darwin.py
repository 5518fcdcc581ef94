"""Makes a Linux interpreter look like one on macOS. ``imitate.py`` has every interpreter call ``install`` at its start.

Each module is adapted when it is first imported, so that a process has the same modules loaded as on a Mac. Apple's
calls have the numbers and layouts of xnu's headers, and are translated to Linux's.
"""

import _frozen_importlib
import errno
import posix
import sys

PROC = "/sys/imitation/proc"
SOCKET_BUFFER_BYTES = 8192
SUN_PATH_BYTES = 104
F_GETPATH = 50
F_FULLFSYNC = 51
F_GETLK = 7
F_OFD_SETLK = 90
LOCK_TYPES = {"F_RDLCK": 1, "F_UNLCK": 2, "F_WRLCK": 3}
FIONREAD = 0x4004667F
SOL_LOCAL = 0
LOCAL_PEERCRED = 1
LOCAL_PEERPID = 2
# These choose a compiled library by the platform, so they are imported as on Linux.
NATIVE_MODULES = {"ctypes.util", "psutil", "sysconfig", "uvloop", "wasmtime._ffi"}
LINUX_FUNCTIONS = {
    *("unshare", "umount2", "prctl", "setns", "clone", "memfd_create", "capset", "capget", "close_range", "pipe2"),
    *("inotify_init1", "inotify_add_watch", "inotify_rm_watch", "mallopt", "malloc_trim", "gnu_get_libc_version"),
    *("syncfs", "sync_file_range", "fallocate", "renameat2", "statx", "sched_getcpu", "getauxval", "prlimit"),
}
hidden = {}  # module name -> {name: value}
adapters = {}  # module name -> function that changes the module
c_functions = {}  # name -> function


def install(linux_names):
    load = _frozen_importlib._load_unlocked

    def adapt(name, module):
        names = vars(module)
        if name in linux_names:
            hidden[name] = {key: names.pop(key) for key in linux_names[name] if key in names}
            if "__all__" in names:
                module.__all__ = [key for key in module.__all__ if key in names]
        if name in adapters:
            adapters[name](module)
        return module

    def load_adapted(spec):
        return adapt(spec.name, as_linux(load, spec) if spec.name in NATIVE_MODULES else load(spec))

    # Python removes the frames of this file name from tracebacks.
    load_adapted.__code__ = load_adapted.__code__.replace(co_filename="<frozen importlib._bootstrap>")
    sys.platform = "darwin"
    _frozen_importlib._load_unlocked = load_adapted
    for name, module in list(sys.modules.items()):
        adapt(name, module)
    proxies = sys.modules["_scproxy"] = type(sys)("_scproxy")
    proxies._get_proxies = dict
    proxies._get_proxy_settings = lambda: {"exclude_simple": False}


def as_linux(function, *arguments):
    if getattr(arguments and arguments[0], "name", "") in {"psutil", "uvloop"}:
        for name in ("asyncio", "shutil", "ssl"):  # Their imports from the standard library must see macOS.
            __import__(name)
    platform = sys.platform
    sys.platform = "linux"
    sockets = vars(sys.modules.get("socket", type(sys)("socket")))
    sockets["AF_PACKET"] = 17  # for psutil
    try:
        return function(*arguments)
    finally:
        sys.platform = platform
        sockets.pop("AF_PACKET", None)


def adapts(name):
    return lambda function: adapters.setdefault(name, function)


def c_function(function):
    """Add a function to every library that ctypes opens. Its arguments arrive as 64-bit integers."""
    return c_functions.setdefault(function.__name__, function)


def error(number):
    return OSError(number, posix.strerror(number))


@c_function
def sysctlbyname(name, value, size, _new_value, _new_size):
    import ctypes
    from pathlib import Path

    boot = Path(PROC, "sys/kernel/random/boot_id").read_bytes().strip().upper() + b"\0"
    if ctypes.string_at(name) != b"kern.bootsessionuuid" or ctypes.c_size_t.from_address(size).value < len(boot):
        return -1
    ctypes.memmove(value, boot, len(boot))
    return 0


def statfs(path, result):
    """Report APFS, except in a directory with the name of a network share."""
    import ctypes
    import struct

    name = ctypes.string_at(path)
    if not posix.access(name, posix.F_OK):
        return -1
    kind = b"smbfs" if b"/Volumes/share" in name else b"apfs"
    status = struct.pack("Ii5Q2i4I16s1024s1024s8I", *[0] * 13, kind, b"/", b"/dev/disk1", *[0] * 8)
    ctypes.memmove(result, status, len(status))
    return 0


c_functions["statfs$INODE64" if posix.uname().machine == "x86_64" else "statfs"] = statfs


@adapts("sysconfig")
def adapt_sysconfig(sysconfig):
    get_config_vars = sysconfig.get_config_vars
    sysconfig.get_config_vars = lambda *names: as_linux(get_config_vars, *names)


@adapts("platform")
def adapt_platform(platform):
    platform.system = lambda: "Darwin" if sys.platform == "darwin" else "Linux"
    platform.libc_ver = lambda *_arguments, **_options: ("", "")
    platform.mac_ver = lambda: ("15.0", ("", "", ""), platform.machine())


@adapts("psutil")
def adapt_psutil(psutil):
    psutil.PROCFS_PATH = PROC


@adapts("ctypes")
def adapt_ctypes(ctypes):
    find = ctypes.CDLL.__getitem__

    def find_on_macos(library, name):
        if name in LINUX_FUNCTIONS:
            raise AttributeError(f"dlsym(RTLD_DEFAULT, {name}): symbol not found")
        if name not in c_functions:
            return find(library, name)
        arguments = [ctypes.c_int64] * c_functions[name].__code__.co_argcount
        callback = ctypes.CFUNCTYPE(ctypes.c_int, *arguments, use_errno=True)(c_functions[name])
        return ctypes.cast(callback, library._FuncPtr)

    ctypes.CDLL.__getitem__ = find_on_macos


@adapts("termios")
def adapt_termios(termios):
    termios.FIONREAD = FIONREAD


@adapts("fcntl")
def adapt_fcntl(module):
    linux_fcntl = module.fcntl
    linux_ioctl = module.ioctl
    linux_fionread = 0x541B
    linux_getlk = 5
    linux_ofd_setlk = 37
    linux_lock_types = {number: getattr(module, name) for name, number in LOCK_TYPES.items()}
    darwin_lock_types = {linux: darwin for darwin, linux in linux_lock_types.items()}
    shared_commands = {module.F_DUPFD, module.F_DUPFD_CLOEXEC, *range(module.F_GETFD, module.F_SETFL + 1)}

    def fcntl(descriptor, command, argument=0):
        if command == F_FULLFSYNC:
            posix.fsync(descriptor)
            return 0
        if command == F_OFD_SETLK:
            import struct

            start, length, process, kind, whence = struct.unpack("qqihh", argument)
            lock = struct.pack("hhqqi4x", linux_lock_types[kind], whence, start, length, process)
            linux_fcntl(descriptor, linux_ofd_setlk, lock)
            return argument
        if command == F_GETLK:
            import struct

            start, length, process, kind, whence = struct.unpack("qqihh", argument)
            lock = struct.pack("hhqqi4x", linux_lock_types[kind], whence, start, length, process)
            kind, whence, start, length, process = struct.unpack("hhqqi4x", linux_fcntl(descriptor, linux_getlk, lock))
            return struct.pack("qqihh", start, length, process, darwin_lock_types[kind], whence)
        if command == F_GETPATH:
            return posix.readlink(f"{PROC}/self/fd/{descriptor}".encode()).ljust(len(argument), b"\0")
        if command not in shared_commands:
            raise error(errno.EINVAL)
        return linux_fcntl(descriptor, command, argument)

    def ioctl(descriptor, request, *arguments):
        if request == linux_fionread:
            raise error(errno.ENOTTY)
        return linux_ioctl(descriptor, linux_fionread if request == FIONREAD else request, *arguments)

    vars(module).update(
        LOCK_TYPES,
        F_GETLK=F_GETLK,
        F_OFD_SETLK=F_OFD_SETLK,
        fcntl=fcntl,
        ioctl=ioctl,
        F_FULLFSYNC=F_FULLFSYNC,
        F_GETPATH=F_GETPATH,
    )


@adapts("socket")
def adapt_socket(module):
    import struct

    linux = module.SocketType
    initialize = module.socket.__init__
    so_peercred = hidden["_socket"]["SO_PEERCRED"]

    def initialize_small(self, family=-1, *arguments, **options):
        initialize(self, family, *arguments, **options)
        if family == module.AF_UNIX:  # Linux doubles the value.
            linux.setsockopt(self, module.SOL_SOCKET, module.SO_SNDBUF, SOCKET_BUFFER_BYTES // 2)

    def getsockopt(self, level, option, *size):
        if (level, option) == (module.SOL_SOCKET, so_peercred):
            raise error(errno.ENOPROTOOPT)
        if self.family != module.AF_UNIX or level != SOL_LOCAL or option not in {LOCAL_PEERCRED, LOCAL_PEERPID}:
            return linux.getsockopt(self, level, option, *size)
        process, user, group = struct.unpack("iII", linux.getsockopt(self, module.SOL_SOCKET, so_peercred, 12))
        if process == 0:
            raise error(errno.ENOTCONN)
        xucred = struct.pack("IIh16I", 0, user, 1, group, *[0] * 15)
        value = xucred if option == LOCAL_PEERCRED else struct.pack("i", process)
        return value[: size[0]] if size else struct.unpack_from("i", value)[0]

    def checking_path(method):
        def call(self, address):
            if self.family == module.AF_UNIX:
                path = module.os.fsencode(address)
                if len(path) >= SUN_PATH_BYTES:
                    raise OSError("AF_UNIX path too long")
                if not path or path.startswith((b"\0", b"/dev/fd/")):  # no abstract names, no paths below /dev/fd/N
                    raise error(errno.ENOENT)
            return method(self, address)

        return call

    module.socket.__init__ = initialize_small
    module.socket.getsockopt = getsockopt
    for name in ("bind", "connect", "connect_ex"):
        setattr(module.socket, name, checking_path(getattr(linux, name)))
    module.LOCAL_PEERCRED = LOCAL_PEERCRED
    module.TCP_KEEPALIVE = hidden["_socket"]["TCP_KEEPIDLE"]


def read_process(pid):
    """Return a process's state and parent. One that no longer exists is dead and has none."""
    try:
        with open(f"{PROC}/{pid}/stat", "rb", buffering=0) as file:  # noqa: PTH123 -- imports nothing
            state, parent, _ = file.read().rpartition(b")")[2].split(maxsplit=2)
    except (FileNotFoundError, ProcessLookupError):
        return b"X", None
    return state, int(parent)


@c_function
def proc_listpids(kind, value, buffer, size):
    import ctypes

    kind, value, size = (ctypes.c_int(each).value for each in (kind, value, size))
    pids = [int(name) for name in posix.listdir(PROC) if name.isdigit()]
    if not buffer:
        return 4 * (len(pids) + 20)
    selects = {1: lambda _: True, 6: lambda pid: read_process(pid)[1] == value}[kind]  # PROC_ALL_PIDS, PROC_PPID_ONLY
    pids = list(filter(selects, [*pids, 0]))[: size // 4]
    (ctypes.c_int * len(pids)).from_address(buffer)[:] = pids
    return 4 * len(pids)


@adapts("os")
def adapt_os(os):
    def getsid(pid):
        session = posix.getsid(pid)
        if pid and session and read_process(pid)[0] in b"ZX":
            raise error(errno.ESRCH)
        return session

    def fstat(fd):
        status = posix.fstat(fd)
        if not os.st.S_ISFIFO(status.st_mode):
            return status
        import fcntl

        unread = int.from_bytes(fcntl.ioctl(fd, FIONREAD, bytes(4)), sys.byteorder)
        fields, named = status.__reduce__()[1]
        return os.stat_result((*fields[:6], unread, *fields[7:]), named)

    def fchmod(fd, mode):
        if os.st.S_ISFIFO(posix.fstat(fd).st_mode):
            raise error(errno.EINVAL)
        posix.fchmod(fd, mode)

    def mkdir(path, mode=0o777, *, dir_fd=None):
        posix.mkdir(path, mode & 0o777, dir_fd=dir_fd)

    vars(os).update(getsid=getsid, fstat=fstat, fchmod=fchmod, mkdir=mkdir)
    os.supports_dir_fd.add(mkdir)


@adapts("resource")
def adapt_resource(resource):
    linux_getrusage = resource.getrusage

    def getrusage(who):
        usage = linux_getrusage(who)
        return resource.struct_rusage((*usage[:2], usage.ru_maxrss * 1024, *usage[3:]))

    resource.getrusage = getrusage
