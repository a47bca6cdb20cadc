"""Run the test stages whose inputs have changed since they passed. `stages.py` lists them and what they depend on."""
