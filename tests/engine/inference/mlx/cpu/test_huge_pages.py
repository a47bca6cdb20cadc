from exo_cli.engine.inference.mlx.cpu.huge_pages import find_whole_pages

MIB = 1 << 20


def test_only_pages_that_weights_fill_become_huge():
    neighbors = [range(3 * MIB + 4096, 7 * MIB), range(MIB, 3 * MIB), range(4 * MIB, 5 * MIB)]
    small, aligned = range(9 * MIB, 11 * MIB), range(12 * MIB, 14 * MIB)
    assert find_whole_pages([aligned, *neighbors, small], 2 * MIB) == [range(2 * MIB, 6 * MIB), aligned]
