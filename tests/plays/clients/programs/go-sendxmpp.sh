#!/bin/bash
# A shell: go-sendxmpp is a command for each message.
exec bash --norc -i
