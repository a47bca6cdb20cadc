"""The OpenAI, Anthropic and Ollama HTTP APIs."""
