"""The Hugging Face download subprocess and its client."""
