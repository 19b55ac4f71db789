#!/bin/bash
folder="$HOME/.config/psi+/profiles/default"
mkdir -p "$folder"
cat > "$folder/accounts.xml" <<END
<!DOCTYPE accounts>
<accounts xmlns="http://psi-im.org/options" version="1.4">
 <accounts>
  <a0>
   <id type="QString">a0</id>
   <name type="QString">Romeo</name>
   <jid type="QString">$JID</jid>
   <password type="QString">$(/usr/bin/python3 - <<'CODE'
import os

jid = os.environ["JID"]
letters = enumerate(os.environ["PASSWORD"])
print("".join(f"{ord(letter) ^ ord(jid[at % len(jid)]):04x}" for at, letter in letters), end="")
CODE
)</password>
   <enabled type="bool">true</enabled>
   <auto type="bool">true</auto>
   <automatic-resource type="bool">false</automatic-resource>
   <resource type="QString">Psi</resource>
   <ssl type="QString">yes</ssl>
   <use-host type="bool">false</use-host>
   <stun-hosts type="QStringList"/>
   <stun-host type="QString"></stun-host>
  </a0>
 </accounts>
</accounts>
END
# no keyring, and no tip of the day
cat > "$folder/options.xml" <<END
<!DOCTYPE options>
<options xmlns="http://psi-im.org/options" version="1.4">
 <options>
  <keychain><enabled type="bool">false</enabled></keychain>
  <ui><tip><show type="bool">false</show></tip></ui>
 </options>
</options>
END
exec dbus-run-session -- psi-plus --profile=default
