package store

import "muster.internal/internal/control/db"

var DeleteRootPasswordQuery = db.Define("root-passwords/drop", `DELETE FROM root_passwords WHERE server_uuid = $1`)
