"""The rows for the client's lasting work. A call that waits may end only if its access is denied, and must say so."""

from contextlib import suppress

import kvstore
from tests.refusals.columns import REFUSAL_S


def test_registration_admits_its_loss_and_returns(deployment, refusal, caplog):
    run, operator = deployment.run, deployment.operator
    run(operator.put("neighbour", "value"))
    run((registration := deployment.connect().register("service", "address", ttl=3)).start())

    def is_stored():
        return run(operator.exists("service"))

    with refusal.at(deployment):
        deployment.sleep(REFUSAL_S)
        if not registration.is_registered:
            assert "no longer registered" in caplog.text
            assert not {"quota-exceeded", "rate-limited", "overloaded"} & {*refusal.codes}, "Renewals are exempt."
        with suppress(kvstore.KvstoreError):
            assert is_stored() == registration.is_registered
            run(operator.delete("service"))
            deployment.sleep(2)
            assert is_stored() == registration.is_registered
    deployment.wait_until(lambda: registration.is_registered and is_stored())
    run(registration.close())
    assert not is_stored()


def test_lock_waiter_gets_the_lock_only_after_its_holder(deployment, refusal):
    holder, waiter = deployment.operator.lock("job", ttl=15), deployment.connect().lock("job")
    deployment.run(holder.acquire())
    fence = holder.fence
    waiting = deployment.environment.loop.create_task(waiter.acquire())
    deployment.sleep(1)
    with refusal.at(deployment):
        deployment.sleep(REFUSAL_S)
        assert not waiter.is_held
        with suppress(kvstore.KvstoreError):
            deployment.run(holder.release())
        deployment.sleep(1)
        assert not (refusal.denies_access and waiter.is_held)
    deployment.wait_until(waiting.done)
    if refusal.denies_access and isinstance(waiting.exception(), kvstore.NotAllowed):
        deployment.run(waiter.acquire())
    else:
        waiting.result()
    assert waiter.is_held
    assert waiter.fence > fence


def test_observer_reports_the_next_leader(deployment, refusal):
    first, second = (deployment.operator.election("boss", candidate=name, ttl=60) for name in ("first", "second"))
    client, leaders = deployment.connect(), []

    async def observe():
        async with client.election("boss").observe() as observer:
            async for leader in observer:
                leaders.append(leader and leader.leader)  # noqa: PERF401 - the loop never ends

    deployment.run(first.campaign())
    observing = deployment.environment.loop.create_task(observe())
    deployment.wait_until(lambda: leaders)
    with refusal.at(deployment):
        deployment.sleep(REFUSAL_S)
    assert leaders == ["first"], "A refusal must not look like an election without a leader."
    deployment.run(first.resign())
    deployment.run(second.campaign())
    if refusal.denies_access and observing.done():
        assert isinstance(observing.exception(), kvstore.NotAllowed)
        observing = deployment.environment.loop.create_task(observe())
    deployment.wait_until(lambda: leaders[-1] == "second")
    observing.cancel()


def test_mirror_is_current_or_raises_and_catches_up(deployment, refusal):
    run, operator = deployment.run, deployment.operator
    run(operator.put_many({"flags/kept": "1", "flags/removed": "1"}))
    mirror = run(deployment.connect().mirror("flags/", max_staleness=5).begin())

    def keys():
        with suppress(kvstore.KvstoreError):
            return set(mirror)

    with refusal.at(deployment):
        possible = [None, {"flags/kept"}]
        try:
            run(operator.delete("flags/removed", timeout=1))
        except kvstore.NotApplied:
            possible = [None, {"flags/kept", "flags/removed"}]
        except kvstore.OutcomeUnknown:
            possible = [None]
        deployment.sleep(REFUSAL_S)
        assert keys() in ([None] if refusal.denies_access else possible)
    run(operator.delete("flags/removed"))
    run(operator.put("flags/added", "1"))
    deployment.wait_until(lambda: keys() == {"flags/kept", "flags/added"})
