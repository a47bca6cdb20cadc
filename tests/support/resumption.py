"""Resume a runner's response from any chunk, as a migrating request does."""

from copy import deepcopy

from exo_cli.engine.core.chunks import CallChunk, PromptChunk, TokenChunk
from exo_cli.engine.dataplane.response import ResponseTracker
from exo_cli.engine.runner.protocol import Generate, Step


def run_attempt(child, tracker):
    """Run a request's next attempt, and return its chunks and Done report."""
    child.reports.clear()
    task_id = f"after-{tracker.n_tokens}"
    child.send(Generate(task_id=task_id, params=tracker.start_attempt("mlx")))
    done, chunks, header = child.wait_for_done(task_id), [], {"task_id": task_id, "sequence": 0}
    for text in (text for report in child.reports if isinstance(report, Step) for text in report.texts):
        chunks += [PromptChunk(**header, usage=text.prompt_usage)] if text.prompt_usage else []
        chunks.append(
            TokenChunk(**header, text=text.text, kind=text.kind, logprobs=text.logprobs, generated=text.generated)
        )
        chunks += [CallChunk(**header, call=text.call)] if text.call else []
    return chunks, done


def deliver(tracker, chunks):
    return [delivered for chunk in chunks if (delivered := tracker.add_chunk(chunk, 0))]


def summarize(chunks, done):
    texts = [chunk for chunk in chunks if isinstance(chunk, TokenChunk)]
    return (
        ["".join(chunk.text for chunk in texts if chunk.kind == kind) for kind in ("reasoning", "text")],
        "".join(chunk.text for chunk in texts if chunk.kind == "arguments"),
        [entry.token for chunk in texts for entry in chunk.logprobs],
        [chunk.call for chunk in chunks if isinstance(chunk, CallChunk)],
        (done.error, done.reason, done.stopped_by, done.seed, done.usage.prompt_tokens, done.usage.tokens),
    )


def assert_resumes_anywhere(child, params, stride=1):
    """Cut the stream after each chunk, cut the next attempt too, and compare with the undisturbed response."""
    initial = ResponseTracker(params, 0)
    chunks, done = run_attempt(child, initial)
    assert done.error is None
    expected = summarize(deliver(deepcopy(initial), chunks), done)
    for cut in range(len(chunks), 0, -stride):
        tracker = deepcopy(initial)
        delivered = deliver(tracker, chunks[:cut])
        if cut % 4 == 0:
            delivered += deliver(tracker, run_attempt(child, tracker)[0][:4])
        rest, done = run_attempt(child, tracker)
        assert summarize(delivered + deliver(tracker, rest), done) == expected, cut
    return expected
