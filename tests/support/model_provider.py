"""A model provider on loopback for real clients. It speaks OpenAI's chat completions and responses, streamed or not."""

import contextlib
import http.server
import json
import secrets
import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass
class Reply:
    """The model's text, in the pieces in which it is streamed, and its calls of tools, by name and arguments.

    ``text`` may be a generator that blocks between its pieces, or raises ``ConnectionError`` to break the connection.
    """

    text: Iterable[str] = ()
    calls: Sequence[tuple[str, dict]] = ()


def end_early(*pieces):
    """The text of a stream whose HTTP body ends properly after these pieces, without the final events."""
    yield from pieces
    raise EOFError


@dataclass
class Raw:
    """Any other HTTP response. A ``body`` that is not bytes is sent as JSON."""

    status: int
    body: object
    headers: Mapping[str, str] = field(default_factory=dict)


def refusal(status, code, **headers):
    return Raw(status, {"error": {"message": code, "code": code, "type": code}}, headers)


@dataclass
class Request:
    body: dict

    @property
    def items(self):
        items = self.body.get("messages") or self.body["input"]
        return [{"role": "user", "content": items}] if isinstance(items, str) else items

    @property
    def prompts(self):
        return [_read_text(item["content"]) for item in self.items if item.get("role") == "user"]

    @property
    def outputs(self):
        """The results of all tool calls so far."""
        results = [
            item for item in self.items if item.get("role") == "tool" or item.get("type") == "function_call_output"
        ]
        return [_read_text(item.get("content", item.get("output"))) for item in results]

    @property
    def tools(self):
        return [tool.get("function", tool).get("name") for tool in self.body.get("tools") or ()]


def _read_text(content):
    return content if isinstance(content, str) else "".join(part.get("text", "") for part in content)


def _make_id(prefix):
    """A repeated request gets other IDs, as from a real provider."""
    return f"{prefix}_{secrets.token_hex(8)}"


def _stream_completion(reply, model):
    """Yield the chunks of a chat completion, and return it as a whole."""
    head = {"id": _make_id("chatcmpl"), "created": 1, "model": model}

    def chunk(delta, finish_reason=None):
        choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
        return {**head, "object": "chat.completion.chunk", "choices": [choice]}

    yield chunk({"role": "assistant"})
    text = ""
    for piece in reply.text:
        text += piece
        yield chunk({"content": piece})
    calls = [
        {"id": _make_id("call"), "type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}
        for name, arguments in reply.calls
    ]
    for index, call in enumerate(calls):
        yield chunk({"tool_calls": [{"index": index, **call}]})
    reason = "tool_calls" if calls else "stop"
    usage = {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}
    yield chunk({}, reason)
    yield {**chunk({}), "choices": [], "usage": usage}
    message = {"role": "assistant", "content": text or None, **({"tool_calls": calls} if calls else {})}
    choice = {"index": 0, "message": message, "finish_reason": reason}
    return {**head, "object": "chat.completion", "choices": [choice], "usage": usage}


def _stream_message(pieces):
    """Yield the events of a response's message, and return its items."""
    item = {"id": _make_id("msg"), "type": "message", "role": "assistant", "status": "in_progress", "content": []}
    place = {"item_id": item["id"], "output_index": 0, "content_index": 0}
    part = {"type": "output_text", "text": "", "annotations": []}
    for piece in pieces:
        if not part["text"]:
            yield {"type": "response.output_item.added", "output_index": 0, "item": item}
            yield {"type": "response.content_part.added", **place, "part": part}
        part["text"] += piece
        yield {"type": "response.output_text.delta", **place, "delta": piece, "logprobs": []}
    if not part["text"]:
        return []
    item |= {"status": "completed", "content": [part]}
    yield {"type": "response.output_text.done", **place, "text": part["text"], "logprobs": []}
    yield {"type": "response.content_part.done", **place, "part": part}
    yield {"type": "response.output_item.done", "output_index": 0, "item": item}
    return [item]


def _stream_response(reply, model):
    """Yield the events of a response, and return it as a whole."""
    response = {"id": _make_id("resp"), "object": "response", "created_at": 1, "model": model, "output": []}
    response |= {"status": "in_progress", "tools": [], "tool_choice": "auto", "parallel_tool_calls": True}
    yield {"type": "response.created", "response": response}
    output = yield from _stream_message(reply.text)
    for name, arguments in reply.calls:
        item = {"id": _make_id("fc"), "type": "function_call", "call_id": _make_id("call"), "name": name}
        place, text = {"output_index": len(output)}, json.dumps(arguments)
        output.append({**item, "arguments": text, "status": "completed"})
        yield {"type": "response.output_item.added", **place, "item": {**item, "arguments": ""}}
        yield {"type": "response.function_call_arguments.delta", **place, "item_id": item["id"], "delta": text}
        yield {"type": "response.output_item.done", **place, "item": output[-1]}
    usage = {"input_tokens": 10, "output_tokens": 5, "total_tokens": 15}
    usage["input_tokens_details"] = {"cached_tokens": 0, "cache_write_tokens": 0}
    usage["output_tokens_details"] = {"reasoning_tokens": 0}
    response |= {"status": "completed", "output": output, "usage": usage}
    yield {"type": "response.completed", "response": response}
    return response


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # Only chunks let a client tell a broken stream from one that has ended.

    def log_message(self, *arguments):
        pass

    def do_POST(self):
        request = Request(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.server.requests.append(request)
        with contextlib.suppress(ConnectionError):
            self._answer(request, self.server.script(request))

    def _answer(self, request, reply):
        if isinstance(reply, Raw):
            return self._send(reply)
        is_chat = self.path.endswith("/chat/completions")
        events = (_stream_completion if is_chat else _stream_response)(reply, request.body["model"])
        if request.body.get("stream"):
            return self._stream(events, is_chat)
        try:
            while True:
                next(events)
        except StopIteration as end:
            return self._send(Raw(200, end.value))

    def _start(self, status, headers):
        self.send_response(status)
        for name, value in {"Connection": "close", **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def _send(self, raw):
        body = raw.body if isinstance(raw.body, bytes) else json.dumps(raw.body).encode()
        self._start(raw.status, {"Content-Type": "application/json", "Content-Length": str(len(body)), **raw.headers})
        self.wfile.write(body)

    def _stream(self, events, is_chat):
        self._start(200, {"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
        with contextlib.suppress(EOFError):
            self._write_events(events, is_chat)
        self._write_chunk("")

    def _write_events(self, events, is_chat):
        for number, event in enumerate(events):
            if is_chat:
                self._write_chunk(f"data: {json.dumps(event)}\n\n")
            else:
                self._write_chunk(
                    f"event: {event['type']}\ndata: {json.dumps(event | {'sequence_number': number})}\n\n"
                )
        if is_chat:
            self._write_chunk("data: [DONE]\n\n")

    def _write_chunk(self, text):
        self.wfile.write(f"{len(text):x}\r\n{text}\r\n".encode())

    def handle(self):
        with contextlib.suppress(ConnectionError):
            self.handle_one_request()


class Provider(http.server.ThreadingHTTPServer):
    """``script`` takes a ``Request`` and returns a ``Reply`` or ``Raw``. Each request has a thread of its own."""

    request_queue_size = 128

    def __init__(self, script):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.script = script
        self.requests = []
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.variables = {
            "OPENAI_BASE_URL": self.url,
            "OPENAI_API_KEY": "unused",
            "OPENAI_AGENTS_DISABLE_TRACING": "1",
            "LANGSMITH_TRACING": "false",
        }
        """They keep the frameworks from contacting any other host."""


@contextlib.contextmanager
def serve_model(script):
    with Provider(script) as provider:
        thread = threading.Thread(target=provider.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield provider
        finally:
            provider.shutdown()
            thread.join()
