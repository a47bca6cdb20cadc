"""The module import graph is acyclic, counting type-only and lazy imports."""

import grimp


def test_only_the_plugin_loader_closes_an_import_cycle():
    graph = grimp.build_graph(
        "exo_cli", "exo_kernels", "exo_serve", exclude_type_checking_imports=False, cache_dir=None
    )
    # `Plugin.run` is public API and imports the loader lazily.
    exception = {"importer": "exo_cli.plugins", "imported": "exo_cli.plugins.loader"}
    assert graph.direct_import_exists(**exception)
    graph.remove_import(**exception)

    cycles = [
        " -> ".join((module, *chain))
        for module in sorted(graph.modules)
        for imported in graph.find_modules_directly_imported_by(module) - {module}
        if (chain := graph.find_shortest_chain(imported, module))
    ]
    assert not cycles, "\n".join(cycles)
