#!/bin/sh
# Debian's PostgreSQL on a volume, for a confined container.
PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
export PGDATA="$EMBERMESH_VOLUME/data"
if [ ! -d "$PGDATA" ]; then
    initdb --no-sync --username postgres --auth trust --pgdata "$PGDATA.new" > /dev/null && mv "$PGDATA.new" "$PGDATA"
fi
# No other server has the volume, but this one may get the process id of the last.
rm -f "$PGDATA/postmaster.pid"
exec postgres -k /tmp -c shared_buffers=16MB
