"""Pure analysis of event logs: folding, diffs, timelines and redaction."""
