package resource

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// A State is the actual or desired state of a resource, as readable values by field
// name. A nil State means that the resource is absent.
type State map[string]string

// The field names of a State.
const (
	FieldType        = "type" // for a path: file, directory, symlink or other
	FieldContent     = "content"
	FieldMode        = "mode"
	FieldOwner       = "owner"
	FieldGroup       = "group"
	FieldOwnerID     = "owner_id" // used in place of FieldOwner if the owner was declared numerically
	FieldGroupID     = "group_id"
	FieldVersion     = "version"
	FieldEnabled     = "enabled"
	FieldRunning     = "running"
	FieldImage       = "image"
	FieldCommand     = "command"
	FieldEnvironment = "environment"
	FieldMounts      = "mounts"
	FieldPorts       = "ports"
	FieldNetwork     = "network"
	FieldRestart     = "restart"
	FieldIdentity    = "identity"   // disk WWN or serial number
	FieldFilesystem  = "filesystem" // file system type on a disk
	FieldID          = "id"         // file system UUID, or Gone if the disk is missing
	FieldDone        = "done"       // Yes if an action's unless command succeeds
)

// Common field values.
const (
	Yes  = "yes"
	No   = "no"
	Gone = "gone"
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
	sum := sha256.New()
	var part [1 << 10]byte // avoids copying a large content
	for len(content) > 0 {
		n := copy(part[:], content)
		sum.Write(part[:n])
		content = content[n:]
	}
	return FormatHash([sha256.Size]byte(sum.Sum(part[:0])))
}

// FormatHash formats a SHA-256 digest as Hash does.
func FormatHash(sum [sha256.Size]byte) string {
	const word = "sha256:"
	var text [len(word) + 2*len(sum)]byte
	hex.Encode(text[copy(text[:], word):], sum[:])
	return string(text[:])
}

// A Difference is a field whose actual value differs from the desired one.
type Difference struct {
	Field string `json:"field"`
	Is    string `json:"is,omitempty"`
	Want  string `json:"want,omitempty"`
}

// Differences returns the fields of want that differ in is, sorted by name. Other
// fields of is are ignored.
func Differences(is, want State) []Difference {
	var all []Difference
	for _, f := range slices.Sorted(maps.Keys(want)) {
		if is[f] != want[f] {
			all = append(all, Difference{f, is[f], want[f]})
		}
	}
	return all
}

// Satisfies reports whether the state matches every field of want.
func (is State) Satisfies(want State) bool {
	if is == nil {
		return len(want) == 0
	}
	for f, v := range want {
		if is[f] != v {
			return false
		}
	}
	return true
}

// DesiredState returns the desired state of r. names supplies the variables for a file's
// template.
func (r *Resource) DesiredState(names map[string]string) (State, error) {
	switch {
	case r.File != nil:
		text, err := r.File.Text(names)
		if err != nil {
			return nil, err
		}
		return pathState("file", r.File.Mode, r.File.DefaultMode(), r.File.Owner, r.File.Group, Hash(text)), nil
	case r.Directory != nil:
		return pathState("directory", r.Directory.Mode, "0755", r.Directory.Owner, r.Directory.Group, ""), nil
	case r.Package != nil:
		s := State{FieldType: "installed"}
		if r.Package.Version != "" {
			s[FieldVersion] = r.Package.Version
		}
		return s, nil
	case r.Service != nil:
		return State{FieldEnabled: YesNo(orTrue(r.Service.Enabled)), FieldRunning: YesNo(orTrue(r.Service.Running))}, nil
	case r.Container != nil:
		return r.Container.State(true), nil
	case r.Disk != nil:
		return State{FieldType: string(KindDisk), FieldIdentity: r.Disk.Identity, FieldFilesystem: r.Disk.Filesystem, FieldID: r.Disk.ID}, nil
	case r.PoolMember != nil:
		return State{FieldType: string(KindPoolMember)}, nil
	case r.FormerMember != nil:
		return State{FieldType: string(KindFormerMember)}, nil
	}
	return State{FieldDone: Yes}, nil
}

func pathState(kind, mode, usual, owner, group, content string) State {
	if mode == "" {
		mode = usual
	}
	perm, _ := ParseMode(mode) // validated when parsed
	s := State{FieldType: kind, FieldMode: FormatMode(perm)}
	s[accountField(owner, FieldOwner, FieldOwnerID)] = orRoot(owner)
	s[accountField(group, FieldGroup, FieldGroupID)] = orRoot(group)
	if content != "" {
		s[FieldContent] = content
	}
	return s
}

// State returns the container's state in canonical form, so that equivalent containers
// compare equal: unordered lists are sorted and names are normalized. The environment
// may hold secrets and appears as a hash.
func (c *Container) State(running bool) State {
	restart, network := c.Restart, c.Network
	if restart == "" {
		restart = "always"
	}
	if network == "default" || network == "bridge" {
		network = "" // the default network of both Docker and Podman
	}
	mounts := slices.SortedFunc(slices.Values(c.Mounts), func(a, b Mount) int { return strings.Compare(a.Target, b.Target) })
	return State{
		FieldImage: imageName(c.Image), FieldCommand: formatList(c.Command), FieldEnvironment: environmentHash(c.Environment),
		FieldMounts: formatList(mounts), FieldPorts: formatList(c.sortedPorts()), FieldNetwork: network,
		FieldRestart: restart, FieldRunning: YesNo(running),
	}
}

func (c *Container) sortedPorts() []Port {
	all := slices.Clone(c.Ports)
	for i := range all {
		if all[i].Protocol == "" {
			all[i].Protocol = "tcp"
		}
	}
	slices.SortFunc(all, func(a, b Port) int {
		return cmp.Or(a.Host-b.Host, a.Container-b.Container, strings.Compare(a.Protocol, b.Protocol))
	})
	return all
}

// imageName normalizes an image name: it drops the Docker Hub prefix, which runtimes
// add in different ways, and adds the default tag.
func imageName(name string) string {
	for _, where := range []string{"docker.io/library/", "index.docker.io/library/", "docker.io/", "index.docker.io/"} {
		if rest, is := strings.CutPrefix(name, where); is && rest != "" {
			name = rest
			break
		}
	}
	if last := name[strings.LastIndexByte(name, '/')+1:]; !strings.ContainsAny(last, ":@") {
		name += ":latest"
	}
	return name
}

// environmentHash returns the hash of a container's environment, or "" if it is empty.
func environmentHash(env map[string]string) string {
	if len(env) == 0 {
		return ""
	}
	b, _ := json.Marshal(env) // cannot fail, and sorts the keys
	return Hash(string(b))
}

// formatList returns all as JSON, or "" if it is empty.
func formatList[T any](all []T) string {
	if len(all) == 0 {
		return ""
	}
	b, _ := json.Marshal(all) // cannot fail for strings and numbers
	return string(b)
}

// ParseMode parses permission bits in octal, such as "0644".
func ParseMode(s string) (uint32, error) {
	n, err := strconv.ParseUint(s, 8, 32)
	if err != nil || n > 0o7777 || len(s) < 3 {
		return 0, fmt.Errorf("invalid mode %q; use octal, such as \"0644\"", s)
	}
	return uint32(n), nil
}

// FormatMode formats permission bits as four octal digits.
func FormatMode(m uint32) string {
	digit := func(n uint32) byte { return byte('0' + n&7) }
	return string([]byte{digit(m >> 9), digit(m >> 6), digit(m >> 3), digit(m)})
}

// accountField returns the field to compare an account by: byNumber if it was declared as an
// ID, otherwise byName.
func accountField(name, byName, byNumber string) string {
	if name != "" && name[0] >= '0' && name[0] <= '9' {
		return byNumber
	}
	return byName
}

func orTrue(b *bool) bool { return b == nil || *b }

func orRoot(name string) string {
	if name == "" {
		return "root"
	}
	return name
}

// DefaultMode returns the mode used if Mode is empty: "0600" for a secret file,
// otherwise "0644".
func (f *File) DefaultMode() string {
	if f.Secret {
		return "0600"
	}
	return "0644"
}
