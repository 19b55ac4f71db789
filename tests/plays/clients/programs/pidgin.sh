#!/bin/bash
mkdir -p "$HOME/purple"
cat > "$HOME/purple/accounts.xml" <<END
<?xml version='1.0' encoding='UTF-8' ?>
<account version='1.0'>
    <account>
        <protocol>prpl-jabber</protocol>
        <name>$JID/pidgin</name>
        <password>$PASSWORD</password>
        <statuses><status type='available' name='Available' active='true'><attributes/></status></statuses>
        <settings><setting name='connection_security' type='string'>require_tls</setting></settings>
        <settings ui='gtk-gaim'><setting name='auto-login' type='bool'>1</setting></settings>
    </account>
</account>
END
exec pidgin -c "$HOME/purple"
