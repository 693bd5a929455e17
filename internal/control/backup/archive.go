// Package backup reads and writes backup archives. An archive is a tar file, compressed with
// zstd and encrypted with age, so the standard tools can unpack it. It holds, in this order:
//
//	manifest.json           a Manifest
//	files/NAME              files of the state directory
//	database/TABLE/N.json   rows; see encodeChunk
//	blobs/HEX, audit/HEX    the blob stores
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

// windowBytes is the memory that zstd uses for matches.
const windowBytes = 4 << 20

// A Manifest describes an archive.
type Manifest struct {
	Format     int       `json:"format"`
	Version    string    `json:"version"` // of the musterd that wrote it
	CreatedAt  time.Time `json:"created_at"`
	Migrations []int64   `json:"migrations"`
	Seq        int64     `json:"seq"` // the last audit entry
	// Missing describes the blobs that the database refers to and the storage did not have.
	Missing []string `json:"missing,omitempty"`
}
