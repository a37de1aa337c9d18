"""Pinned request trace messages of peer protocol 7. Later releases must read them."""

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.protocol.messages.traces import DelayCause, FetchSpans, FetchSpansReply, TraceSpan

REQUESTS = RequestFrame(
    7, 8, 9, [(1, FetchSpans("n1", 2, b"k", as_primary=True, replied_s=3.0, took_s=4.0, budget_s=5.0))]
)
REPLIES = ReplyFrame(7, [(1, FetchSpansReply(TraceSpan("as replica", "n2", DelayCause.REPLICA, 0.0, 2.0)))], sent_s=3.0)


def test_pinned_trace_messages_are_decoded() -> None:
    requests = bytes.fromhex(
        "950708099192019850a26e3102c4016bc3cb4008000000000000cb4010000000000000cb4014000000000000c400"
    )
    replies = bytes.fromhex(
        "9507919201925087a477686174aa6173207265706c696361a46e6f6465a26e32a56361757365a77265706c696361a873746172745f6d"
        "73cb0000000000000000a6656e645f6d73cb4000000000000000a761776169746564c3a57370616e73900000cb4008000000000000"
    )
    assert (decode_requests(requests), decode_replies(replies)) == (REQUESTS, REPLIES)
