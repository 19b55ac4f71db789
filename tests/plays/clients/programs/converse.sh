#!/bin/bash
# needs .node/node_modules/converse.js/dist
cat > "$HOME/index.html" <<END
<!doctype html>
<meta charset="utf-8">
<title>Converse</title>
<link rel="stylesheet" href="dist/converse.min.css">
<body class="converse-fullscreen">
<script type="module" src="dist/converse.min.js"></script>
<script type="module">
converse.initialize({
    assets_path: "file://$HOME/dist/",
    authentication: "login",
    auto_login: true,
    auto_reconnect: true,
    discover_connection_methods: false,
    jid: "$JID",
    password: "$PASSWORD",
    view_mode: "fullscreen",
    websocket_url: "wss://localhost:$WEB/xmpp-websocket",
});
</script>
END
exec chromium --no-sandbox --no-first-run --disable-gpu --disable-dev-shm-usage --disable-background-networking \
    --allow-file-access-from-files --ignore-certificate-errors --window-size=1200,800 --window-position=0,0 \
    --user-data-dir="$HOME/chromium" "file://$HOME/index.html"
