"""The plain words of `exo runners why`."""

from exo_cli.ui.runner_summary import summarize_runners


def test_pending_model_has_its_cause_once_and_its_remedy():
    rules = [
        {"rule": "reschedule", "acts": False, "why": "tiny waits for rescheduling: lost mini; lap is cordoned"},
        {"rule": "remedy", "acts": False, "why": "exo node uncordon lap"},
    ]
    reason = {"runner_id": "i-a", "node_id": "-", "status": "pending", "stuck": False, "rules": rules}
    runner = {"runner_id": "i-a-0", "instance_id": "i-a", "model": "tiny", "error": "lost mini"}
    assert list(summarize_runners([reason], [runner], []))[:3] == [
        "tiny: pending",
        "  tiny waits for rescheduling: lost mini; lap is cordoned",
        "  hint: exo node uncordon lap",
    ]
