package control

import "muster.internal/internal/control/db"

// UsedBlobsForTest returns the digests of the image and package files that the database export e
// refers to, each with a description. A backup must contain those files.
func UsedBlobsForTest(e *db.Export) (map[string]string, error) { return usedBlobs(e) }
