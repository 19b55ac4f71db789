<iq type='get' to='hall@conference.localhost'><query xmlns='http://jabber.org/protocol/muc#admin'>
  <item affiliation='member'/></query></iq>
<iq type='get' to='hall@conference.localhost'><query xmlns='http://jabber.org/protocol/muc#admin'>
  <item role='participant'/></query></iq>
<iq type='set' to='hall@conference.localhost'><query xmlns='http://jabber.org/protocol/muc#admin'>
  <item nick='Juliet' role='visitor'><reason>Quiet</reason></item></query></iq>
<iq type='set' to='hall@conference.localhost'><query xmlns='http://jabber.org/protocol/muc#owner'>
  <destroy jid='stage@conference.localhost'><reason>Over</reason></destroy></query></iq>
<message to='hall@conference.localhost'><x xmlns='http://jabber.org/protocol/muc#user'>
  <invite to='juliet@localhost'><reason>Come</reason></invite></x></message>
<iq type='set'><query xmlns='urn:xmpp:mam:2' queryid='q'><x xmlns='jabber:x:data' type='submit'>
  <field var='with'><value>nobody@localhost</value></field></x></query></iq>
<iq type='set'><prefs xmlns='urn:xmpp:mam:2' default='roster'>
  <always><jid>juliet@localhost</jid></always><never><jid>tybalt@localhost</jid></never></prefs></iq>
<iq type='set'><enable xmlns='urn:xmpp:push:0' jid='crowd.localhost' node='phone'>
  <x xmlns='jabber:x:data' type='submit'><field var='secret'><value>s</value></field></x></enable></iq>
<iq type='set'><disable xmlns='urn:xmpp:push:0' jid='crowd.localhost' node='phone'/></iq>
<iq type='set'><block xmlns='urn:xmpp:blocking'><item jid='crowd.localhost'>
  <report xmlns='urn:xmpp:reporting:1' reason='urn:xmpp:reporting:spam'><text>Spam</text>
  <stanza-id xmlns='urn:xmpp:sid:0' by='romeo@localhost' id='1'/></report></item></block></iq>
<iq type='set' to='localhost'><command xmlns='http://jabber.org/protocol/commands' action='execute'
  node='urn:xmpp:invite#invite'><x xmlns='jabber:x:data' type='submit'>
  <field var='username'><value>nurse</value></field></x></command></iq>
<iq type='set' to='localhost'><preauth xmlns='urn:xmpp:pars:0' token='t'/></iq>
<message to='localhost'><privilege xmlns='urn:xmpp:privilege:2'><forwarded xmlns='urn:xmpp:forward:0'>
  <message xmlns='jabber:client' from='romeo@localhost' to='juliet@localhost' type='chat'>
  <body>Hello</body></message></forwarded></privilege></message>
<iq type='set'><privileged_iq xmlns='urn:xmpp:privilege:2'><iq xmlns='jabber:client' type='set' id='i'>
  <query xmlns='jabber:iq:private'><a xmlns='urn:example:a'>b</a></query></iq></privileged_iq></iq>
<iq type='result' to='localhost'><query xmlns='http://jabber.org/protocol/disco#info'>
  <feature var='urn:example:news+notify'/></query></iq>
<result xmlns='jabber:server:dialback' to='localhost'>key</result>
<handshake xmlns='jabber:component:accept'>digest</handshake>
