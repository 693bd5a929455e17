package store

import "muster.internal/internal/control/db"

var DeleteAgentKeyQuery = db.Define("keys/drop-agent", `DELETE FROM api_keys WHERE server_uuid = $1 AND server_uuid <> ''`)
