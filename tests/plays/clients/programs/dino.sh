#!/bin/bash
# Its first start makes the tables; only then can an account be put into them.
cat > "$HOME/account.py" <<'END'
import os
import sqlite3

base = sqlite3.connect(os.environ["HOME"] + "/.local/share/dino/dino.db")
row = (os.environ["JID"], os.environ["PASSWORD"])
base.execute(
    "INSERT INTO account (bare_jid, resourcepart, password, alias, enabled)"
    " VALUES (?, 'dino', ?, 'Romeo', 1)",
    row,
)
base.commit()
END
cat > "$HOME/run.sh" <<'END'
dino-im &
until /usr/bin/python3 "$HOME/account.py" 2> /dev/null; do sleep 0.2; done
kill $!
wait $!
exec dino-im
END
exec dbus-run-session -- bash "$HOME/run.sh"
