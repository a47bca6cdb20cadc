"""Compute and wait accounting of one rank."""

from exo_cli.engine.inference.mlx.parallel.rank_timer import RankTimer


def test_waits_are_subtracted_and_a_stopped_timer_reads_no_clock():
    timer = RankTimer(iter([10, 11, 13, 14, 18, 20]).__next__)
    timer.start()
    with timer.waiting():
        pass
    with timer.collective_pass(), timer.waiting():
        timer.mark_collectives_timed()
    assert timer.stop() == 4
    with timer.collective_pass(), timer.waiting():
        pass


def test_nested_waits_count_once():
    timer = RankTimer(iter([10, 11, 12, 15, 16, 20]).__next__)
    timer.start()
    with timer.waiting():
        with timer.waiting():
            pass
        timer.add_wait(0.5)
    assert timer.stop() == 5


def test_one_untimed_all_reduce_invalidates_only_the_current_measurement():
    timer = RankTimer(lambda: 0)
    timer.start()
    for is_timed in (True, False, True):
        with timer.collective_pass():
            if is_timed:
                timer.mark_collectives_timed()
    assert timer.stop() is None
    timer.start()
    assert timer.stop() == 0
