// Package backup reads and writes backup archives. An archive is a tar file, compressed with
// zstd and encrypted with age, so the standard tools can unpack it. It holds, in this order:
//
//	manifest.json           a Manifest
//	files/NAME              files of the state directory
//	database/TABLE/N.json   rows; see encodeChunk
//	blobs/HEX, audit/HEX    the files of the two blob stores, named by their digests
//
// Reading and writing both stream. age detects damage and truncation only when it reaches that
// point of the file, so an archive is known to be intact only after it was read to its end.
package backup

import (
	"time"
)

// format is the version of the archive format. Increase it for a change after which older programs
// could not restore an archive.
const format = 1

const (
	manifestName = "manifest.json"
	filesDir     = "files"
	databaseDir  = "database"
)

// maxEntryBytes bounds the size of a tar entry that is read into memory. Only blobs are streamed.
const maxEntryBytes = 256 << 20

// windowBytes is the size of zstd's window, which is how far back it looks for repeated data.
const windowBytes = 4 << 20

// A Manifest describes an archive.
type Manifest struct {
	Format     int       `json:"format"`
	Version    string    `json:"version"` // of the musterd that wrote it
	CreatedAt  time.Time `json:"created_at"`
	Migrations []int64   `json:"migrations"` // the schema migrations that had been applied to the database
	Seq        int64     `json:"seq"`        // the sequence number of the last audit entry in the archive
	// Origin names the host that wrote the archive, its CA and its installation's ID. Older archives lack it.
	Origin string `json:"origin,omitempty"`
	// Missing describes the blobs that the database refers to, but that the archive lacks because they
	// were not in their blob store.
	Missing []string `json:"missing,omitempty"`
}
