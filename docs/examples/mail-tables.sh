#!/bin/sh
# Copies aliases from PostgreSQL and users from LDAP into the cluster. Run it on a timer: see docs/rules.md.
status=0

rows=$(psql -X -A -t -F ' ' -d 'host=db.example.org dbname=mail user=reader' \
    -c "SELECT source, string_agg(destination, ',' ORDER BY destination) FROM virtual_aliases GROUP BY source") &&
    printf '%s\n' "$rows" | smtpraft alias import - --replace --source sql || status=1

ldif=$(ldapsearch -x -LLL -o ldif-wrap=no -E pr=500/noprompt -H ldaps://ldap.example.org \
    -D cn=reader,dc=example,dc=org -y /root/ldap-password -b dc=example,dc=org \
    '(&(mail=*)(userPassword=*))' mail userPassword) &&
    printf '%s\n' "$ldif" | python3 -c '
import base64, re, sys
for entry in sys.stdin.read().split("\n\n"):
    fields = {}
    for name, encoded, value in re.findall(r"(?m)^(\w+):(:?) (.*)", entry):
        fields.setdefault(name, base64.b64decode(value).decode() if encoded else value)
    line = fields.get("mail", "") + ":" + fields.get("userPassword", "")
    if "mail" in fields and line.isprintable():
        print(line)
' | smtpraft user import - --replace --source ldap || status=1

exit $status
