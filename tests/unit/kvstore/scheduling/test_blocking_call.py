"""Tests the tasks that a synchronous call leaves for later calls."""

from kvstore.scheduling import waits
from kvstore.scheduling.blocking_call import BlockingRunner


def test_closing_after_a_call_that_never_waited_leaves_no_coroutine_unawaited(recwarn):
    async def call():
        waits.start(waits.gather([waits.sleep(60)]), outlives_call=True)

    runner = BlockingRunner()
    runner.run(call())
    runner.close()

    assert [str(warning.message) for warning in recwarn if warning.category is RuntimeWarning] == []
