"""The rules for JSON merge patches, on a healthy store and at a cut-off site."""

import json
from dataclasses import replace

from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.merge_patch import merge_patch
from tests.specification.model.state import Refused
from tests.specification.rules.operations import arguments, draw_condition
from tests.specification.rules.outages import DETECTION_S, HEALING_S, ORDERED_S
from tests.specification.rules.writes import DELIVERY_S, WriteRules
from tests.specification.world import KEYS
from tests.support.merge_patches import draw_object


def _text(document):
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


class PatchRules(WriteRules):
    def _patch(self, key):
        return Operation("patch", key, _text(draw_object(self.dice)))

    def _document_key(self):
        """Prefer a key that has a document."""
        documents = [key for key in KEYS if (found := self.model.current(key)) and found.value.startswith(b"{")]
        return self.dice.choice(documents) if documents and self.dice.chance(0.7) else self.key()

    @step(weight=5)
    def put_document(self):
        self.run_alone(replace(self.plain_operation("put"), value=_text(draw_object(self.dice))))

    @step("Client.patch", "Session.patch", weight=10)
    def strong_patch(self):
        patch = self._patch(self._document_key())
        if self.dice.chance(0.3):
            patch = replace(patch, condition=draw_condition(self.dice, self.model, patch.key))
        self.run_alone(patch, self.dice.one_of(None, None, self.succeed(self.client.session)))

    @step("Client.patch", weight=3)
    def patch_and_return_the_document(self):
        patch = self._patch(self._document_key())
        expected = self.predict(lambda: self.model.transact([patch, Operation("get", patch.key)])[1])
        self.compare("patch", expected, self.call(self.client.patch, **arguments(patch), return_document=True))

    @step("Client.txn", "Client.batch", weight=4)
    def patches_among_other_operations(self):
        key = self._document_key()
        steps = [self._patch(key), self.plain_operation("get", "delete", key=key), self._patch(key)]
        self.dice.shuffle(steps)
        self.dice.one_of(self.run_transaction, self.run_batch)(steps)

    @step("Client.patch", "Client.get", when=lambda self: not self.store.weak_quorum, weight=6)
    def weak_patches(self):
        """The node's weak reads show each patch at once."""
        self.settle(quiet_s=DELIVERY_S)
        key, client = self._document_key(), self.new_client(routing=False)
        for _ in range(self.dice.randint(1, 3)):
            level = self.dice.one_of("weak", "eventual")
            self.run_alone(self._patch(key), client, level)
            if self.model.may("read", key):
                current = self.model.current(key)
                estimate = current and {"value": current.value, "content_type": current.content_type}
                self.compare("the estimate", estimate, self.call(client.get, key, consistency=level))
        self.wait_for_delivery()
        self.succeed(client.close)

    @step(weight=1)
    def invalid_patch(self):
        text = self.dice.one_of(b"[]", b"null", b"", b'{"a":', b'{"a":' * 33 + b"1" + b"}" * 33)
        self.compare("patch", Refused("BadRequest", "NotAllowed"), self.call(self.client.patch, self.key(), text))


class PatchOutageRules(WriteRules):
    policies_at_start = (0,)

    @step("Client.patch", when=lambda self: self.store.can_cut_off, weight=8, has_caller=False)
    def edit_on_both_sides_of_a_partition(self):
        """Once all is delivered, a document equals its puts, deletes and patches in the order of time."""
        key, document = "document", {"a": {"a": 1}, "kept": 1}
        self.succeed(self.client.put, key, _text(document), w="all")
        self.store.cut_off_site()
        self.note_outage()
        self.settle(DETECTION_S)
        site, majority = self.new_client(endpoints=self.store.site_endpoint), self.new_client()
        for _ in range(self.dice.randint(3, 6)):
            client, level = self.dice.one_of((site, "weak"), (site, "weak"), (majority, "weak"), (majority, "strong"))
            kind, body = self.dice.one_of("patch", "patch", "patch", "put", "delete"), draw_object(self.dice)
            document = {"patch": merge_patch(document, body), "put": body, "delete": None}[kind]
            self.succeed(getattr(client, kind), key, *([] if kind == "delete" else [_text(body)]), consistency=level)
            self.settle(ORDERED_S)
        self.store.reconnect_site()
        self.store.wait_for_deliveries()
        self.settle(HEALING_S)
        self.compare("the merged document", _text(_sorted(document)), _text(_sorted(self._read(majority, key))))
        self.succeed(majority.delete, key, w="all")
        self.succeed(site.close)
        self.succeed(majority.close)

    def _read(self, client, key):
        found = self.succeed(client.get, key)
        return found and found.json()


def _sorted(document):
    """The order of the members depends on the order of delivery."""
    return json.loads(json.dumps(document, sort_keys=True))
