package store

import "muster.internal/internal/control/db"

var MirrorQuery = db.Define("mirrors/get", `SELECT reported_at, digest, document FROM node_mirrors WHERE node_id = $1 AND kind = $2`)

// Keys of the stored apply reports (slots) and of the other documents that agents
// report (mirrors).
const (
	OwnedMirror   = "owned"
	ProfileMirror = "profile"
)
