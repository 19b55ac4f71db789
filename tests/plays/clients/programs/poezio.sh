#!/bin/bash
mkdir -p "$HOME/.config/poezio"
cat > "$HOME/.config/poezio/poezio.cfg" <<END
[Poezio]
jid = $JID/poezio
password = $PASSWORD
ca_cert_path = /etc/ssl/certs/ca-certificates.crt
default_nick = Romeo
send_time = false
enable_smacks = true
enable_user_activity = false
END
exec poezio
