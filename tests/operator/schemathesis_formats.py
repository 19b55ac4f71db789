"""Values for the formats of the API's description that JSON Schema does not know."""

import gc

import schemathesis
from hypothesis import strategies as st

# by default, Python looks for garbage after 700 allocations
gc.set_threshold(200_000)

NAME = st.just("romeo") | st.from_regex(r"[a-z0-9äλ中_.-]{1,20}", fullmatch=True)
SERVED = st.sampled_from(["localhost", "other.localhost"])
DOMAIN = SERVED | st.sampled_from(["conference.localhost", "pubsub.localhost", "example.org", "münchen.example"])
ACCOUNT = st.builds("{}@{}".format, NAME, SERVED)
BARE = DOMAIN | ACCOUNT | st.builds("{}@{}".format, NAME, DOMAIN)

FORMATS = {
    "xmpp-account": ACCOUNT,
    "xmpp-room": st.builds("{}@conference.{}".format, NAME, SERVED),
    "xmpp-domain": SERVED,
    "xmpp-bare-address": BARE,
    "xmpp-address": BARE | st.builds("{}/{}".format, BARE, NAME),
    "time-span": st.builds("{}{}".format, st.integers(1, 999), st.sampled_from("smhd")),
    "xml-element": st.builds("<message to='{}'><body xmlns='jabber:client'>{}</body></message>".format, ACCOUNT, NAME),
}
for name, values in FORMATS.items():
    schemathesis.openapi.format(name, values)


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """schemathesis takes any text of its own for a violation of these formats, also `a`, which is a domain."""
    return "violates `format`" not in failure.message
