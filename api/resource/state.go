package resource

import (
	"crypto/sha256"
	"encoding/hex"
	"maps"
	"slices"
)

// A State is the actual or desired state of a resource, as readable values by field
// name. A nil State means that the resource is absent.
type State map[string]string

// The field names of a State.
const (
	FieldType            = "type" // for a path: file, directory, symlink, archive or other
	FieldContent         = "content"
	FieldMode            = "mode"
	FieldOwner           = "owner"
	FieldGroup           = "group"
	FieldOwnerID         = "owner_id" // used in place of FieldOwner if the owner was declared numerically
	FieldGroupID         = "group_id"
	FieldVersion         = "version"
	FieldManager         = "manager" // the package manager, which decides how a package's versions are ordered
	FieldEnabled         = "enabled"
	FieldRunning         = "running"
	FieldInstance        = "instance"          // identifies one run of a service or container
	FieldFailure         = "failure"           // why a service or container stopped, if it failed by itself, or that it keeps restarting
	FieldLeftover        = "leftover"          // what remains active of a service or container that is not running, and how to end it
	FieldStoppedByRepair = "stopped_by_repair" // if a container needs Docker to restart, the containers that this would stop, separated by spaces
	FieldImage           = "image"
	FieldCommand         = "command"
	FieldEnvironment     = "environment"
	FieldMounts          = "mounts"
	FieldPorts           = "ports"
	FieldNetwork         = "network"
	FieldUser            = "user"
	FieldPID             = "pid"
	FieldRestart         = "restart"
	FieldStopTimeout     = "stop_timeout"
	FieldIdentity        = "identity"   // disk WWN or serial number
	FieldFilesystem      = "filesystem" // file system type on a disk
	FieldID              = "id"         // file system UUID, or Gone if the disk is missing
	FieldEncrypted       = "encrypted"  // Yes if the file system is in an encrypted volume
	FieldUnlocked        = "unlocked"   // Yes if the workloads of an encrypted disk may start
	FieldDone            = "done"       // Yes if an action's unless command succeeds
)

// The fields of symbolic links and archives.
const (
	FieldTarget          = "target"
	FieldStripComponents = "strip_components"
	FieldFiles           = "files" // FilesIntact, or the first change found in an unpacked archive
)

// Common field values.
const (
	Yes  = "yes"
	No   = "no"
	Gone = "gone"
	// Blocked is the value of FieldEnabled for a stopped service that nothing can start.
	Blocked = "blocked"
	// TypeAbsent is the value of FieldType for a resource that must not exist.
	TypeAbsent = "absent"
)

// YesNo returns Yes or No.
func YesNo(b bool) string {
	if b {
		return Yes
	}
	return No
}

// Hash returns "sha256:" and the hex digest of content, which is how contents appear in
// a State.
func Hash(content string) string {
	// Hashing in chunks avoids converting a large content to a byte slice all at once.
	hash := sha256.New()
	var buffer [1 << 10]byte
	for len(content) > 0 {
		n := copy(buffer[:], content)
		hash.Write(buffer[:n])
		content = content[n:]
	}
	sum := hash.Sum(buffer[:0])
	return FormatHash([sha256.Size]byte(sum))
}

// FormatHash formats a SHA-256 digest as Hash does.
func FormatHash(sum [sha256.Size]byte) string {
	const prefix = "sha256:"
	var text [len(prefix) + 2*len(sum)]byte
	copy(text[:], prefix)
	hex.Encode(text[len(prefix):], sum[:])
	return string(text[:])
}

// A Difference is a field whose actual value differs from the desired one.
type Difference struct {
	Field string `json:"field"`
	Is    string `json:"is,omitempty"`
	Want  string `json:"want,omitempty"`
}

// Differences compares the actual state with the desired state (want) and returns the differing
// fields, sorted by name. Fields that only the actual state has are ignored.
func Differences(actual, want State) []Difference {
	var all []Difference
	for _, f := range slices.Sorted(maps.Keys(want)) {
		if !actual.meets(f, want[f]) {
			all = append(all, Difference{f, actual[f], want[f]})
		}
	}
	return all
}

// meets reports whether a field of s has the wanted value. For a package's version, the wanted value
// may also be a minimum, such as ">=1.0-2".
func (s State) meets(field, want string) bool {
	if s[field] == want {
		return true
	}
	return field == FieldVersion && MeetsVersion(s[FieldManager], s[field], want)
}

// Satisfies reports whether s matches every field of want. A nil s means that the resource is absent.
func (s State) Satisfies(want State) bool {
	if s == nil {
		return len(want) == 0 || want[FieldType] == TypeAbsent
	}
	for f, v := range want {
		if !s.meets(f, v) {
			return false
		}
	}
	return true
}
