"""Engine-independent text processing: tokenizer, chat template and output parsers."""
