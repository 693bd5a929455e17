package control

import "muster.internal/internal/control/db"

// UsedBlobsForTest returns the digests that a backup of e must contain, each with a description.
func UsedBlobsForTest(e *db.Export) (map[string]string, error) { return usedBlobs(e) }
