"""A chat model for LangChain that follows a script in its prompt."""

from collections.abc import Callable

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult


def follow_prompt(messages):
    """Call the tools that the last prompt lists as TOOL:ARGUMENT, with ; between turns. Then repeat all results."""
    start = max(index for index, message in enumerate(messages) if message.type == "human")
    turns = messages[start].text.split(";")
    turn = sum(message.type == "ai" for message in messages[start:])
    if turn >= len(turns):
        return AIMessage(" ".join(message.text for message in messages if message.type == "tool"))
    wanted = [word.split(":") for word in turns[turn].split()]
    calls = [
        {"name": tool, "args": {"text": text}, "id": f"call-{len(messages)}-{index}"}
        for index, (tool, text) in enumerate(wanted)
    ]
    return AIMessage(f"turn {turn + 1}", tool_calls=calls)


class ScriptedChat(BaseChatModel):
    """It streams word by word, and calls ``after_word`` with each."""

    respond: Callable = follow_prompt
    after_word: Callable = lambda _word: None

    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, messages, stop=None, run_manager=None, **options):
        return ChatResult(generations=[ChatGeneration(message=self.respond(messages))])

    def _stream(self, messages, stop=None, run_manager=None, **options):
        message = self.respond(messages)
        for word in message.text.split():
            yield ChatGenerationChunk(message=AIMessageChunk(f"{word} "))
            self.after_word(word)
        yield ChatGenerationChunk(message=AIMessageChunk("", tool_calls=message.tool_calls))
