"""The row for ordinary calls, which shows that each column does what it says."""

from kvstore import errors


def test_column_causes_its_errors_until_it_ends(deployment, refusal):
    client = deployment.connect(timeout=2)

    def error_codes(key):
        codes = set()
        for call in (client.get(key), client.put(key, "value"), client.put(key, "value", consistency="weak")):
            try:
                deployment.run(call)
            except errors.KvstoreError as error:
                codes.add(error.code)
        return codes

    assert not error_codes("before")
    with refusal.at(deployment):
        assert error_codes("during") >= set(refusal.codes)
    assert not error_codes("after")
