"""What the owner's commands should declare, as the manual describes it. It shares no code with exo.

A declaration is a list of tables, each a dictionary as in a placement file. A command is a name and its arguments.
"""

from copy import deepcopy

MODELS = ("m1", "m2", "m3")


class DeclarationModel:
    """`versions` has each model's declarations, oldest first, and `last_changed` the models of the last change."""

    def __init__(self):
        self.versions = {model: [[]] for model in MODELS}
        self.last_changed = []

    @property
    def declared(self):
        return {model: versions[-1] for model, versions in self.versions.items() if versions[-1]}

    def _change(self, declarations):
        changed = [model for model, tables in declarations.items() if tables != self.versions[model][-1]]
        for model in changed:
            self.versions[model].append(deepcopy(declarations[model]))
        self.last_changed = changed or self.last_changed

    def apply(self, tables, prune):
        unlisted = {model: [] for model in MODELS if prune}
        self._change(unlisted | {model: [table] for model, table in tables.items()})

    def place(self, model, options, new):
        tables = deepcopy(self.versions[model][-1])
        matching = next((table for table in tables if options.items() <= table.items()), None)
        if new and matching is not None:
            matching["replicas"] += 1
        elif new or not tables:
            tables.append((tables[0] if tables else {}) | options | {"replicas": 1})
        else:
            tables = [table | options for table in tables]
        self._change({model: tables})

    def delete(self, models):
        self._change({model: [] for model in models})

    def undo(self, models):
        self._change({model: self.versions[model][-2] for model in models or self.last_changed})

    def stop(self, model):
        """Loading is not declaring."""

    def draw(self, rng, values):
        """Return a command that is valid now. `values` has the choices for each option."""

        def draw_options():
            return {key: rng.choice(values[key]) for key in rng.sample(sorted(values), rng.choice([0, 1, 1, 2]))}

        def draw_some(models):
            return rng.sample(models, rng.randint(1, min(2, len(models))))

        declared = list(self.declared)
        changed = [model for model, versions in self.versions.items() if len(versions) > 1]
        match rng.choice(["apply", "apply", "place", "place", "place", "delete", "undo", "undo", "stop"]):
            case "place":
                return "place", rng.choice(MODELS), draw_options(), rng.random() < 0.2
            case "delete" if declared:
                return "delete", draw_some(declared)
            case "undo" if changed:
                return "undo", rng.choice([[], draw_some(changed)])
            case "stop" if declared:
                return "stop", rng.choice(declared)
            case _:
                tables = {model: {"replicas": rng.choice([1, 1, 2])} | draw_options() for model in draw_some(MODELS)}
                return "apply", tables, rng.random() < 0.25
