"""Scheduling: commands become events (decider), and state becomes node actions (planner)."""
