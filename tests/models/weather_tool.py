"""A tool, and a question that needs it."""

MESSAGES = [{"role": "user", "content": "What is the weather in Oslo?"}]
SCHEMA = {"type": "object", "required": ["city"], "properties": {"city": {"type": "string"}}}
WEATHER = {"name": "get_weather", "description": "Get the current weather in a city"}
TOOLS = [{"type": "function", "function": {**WEATHER, "parameters": SCHEMA}}]
