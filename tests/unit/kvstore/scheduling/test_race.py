"""A race between attempts ends quietly when its event loop is gone."""

import asyncio

from kvstore.scheduling.race import first_result_of


def test_race_of_a_closed_loop_can_be_finalized():
    async def attempt(_):
        has_begun.set_result(None)
        await asyncio.Event().wait()

    loop = asyncio.new_event_loop()
    has_begun = loop.create_future()
    race = first_result_of(["address"], attempt, 60)
    task = loop.create_task(race)
    loop.run_until_complete(has_begun)
    for each in asyncio.all_tasks(loop):
        each._log_destroy_pending = False
    loop.close()
    race.close()  # The garbage collector does this, and prints any error.
    assert race.cr_frame is None
    assert not task.done()
