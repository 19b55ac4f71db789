"""A back end that was written for ejabberd. Usage: back_end.py URL PASSWORD NEW_USER"""

import sys
from pathlib import Path

from ejabberdapi import Ejabberd


def main(url: str, password: str, user: str) -> None:
    Path("secrets").mkdir(exist_ok=True)
    Path("secrets/ejabberd_secrets.txt").write_text(
        f"api_base_url: {url}\nlocal_vhost: localhost\n"
        f"admin_account: admin@other.localhost\nadmin_pass: {password}\n"
    )
    server = Ejabberd()
    assert "is running" in server.status()
    assert server.check_account("ann", "localhost")
    assert server.register(user, "localhost", "secret") == (True, f"User {user}@localhost successfully registered")
    stats = server.stats()
    assert stats.processes > 0
    print(stats.registeredusers, stats.onlineusers, stats.onlineusersnode)
    session = server.user_sessions_info("ann", "localhost")
    print(session.ip, session.resource, session.status)
    assert server.unregister(user, "localhost") == (True, False)
    assert not server.check_account(user, "localhost")


main(*sys.argv[1:])
