#!/bin/bash
mkdir -p "$HOME/.config/kaidan"
cat > "$HOME/.config/kaidan/kaidan.conf" <<END
[auth]
online=true
jid=$JID
password=$(printf %s "$PASSWORD" | base64)
END
export QT_QUICK_BACKEND=software
exec dbus-run-session -- kaidan
