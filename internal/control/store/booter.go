package store

import "muster.internal/internal/control/db"

var AllBootersQuery = db.Define("booters/list", `SELECT document, last_seen FROM booters ORDER BY name`)
