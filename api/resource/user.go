package resource

import (
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// KindUser is the kind of a User.
const KindUser Kind = "user"

// A User is a local account. The agent manages only the fields that are set.
type User struct {
	Name string `json:"name"`
	UID  *int64 `json:"uid,omitempty"`
	// Group is the name or ID of the primary group. A new user gets a group of its own
	// name by default.
	Group string `json:"group,omitempty"`
	// Groups names all supplementary groups. An empty list means none; nil leaves them
	// unmanaged.
	Groups []string `json:"groups,omitzero"`
	Home   string   `json:"home,omitempty"`
	Shell  string   `json:"shell,omitempty"`
	// System creates the user as a service account. It has no effect on an existing user.
	System bool `json:"system,omitempty"`
	// SSHKeys holds all lines of ~/.ssh/authorized_keys. An empty list means none; nil
	// leaves the file unmanaged.
	SSHKeys []string `json:"ssh_keys,omitzero"`
	// RevokedKeys lists keys to remove from the file, by their KeyIdentity, and NewKeys the lines to add in their
	// place. Nothing else about the user is then changed. Only the agent sets them, while the node's
	// configuration is paused.
	RevokedKeys []string `json:"-"`
	NewKeys     []string `json:"-"`
}

// The State fields of users and groups, in addition to FieldGroup and FieldGroupID.
const (
	FieldUID     = "uid"
	FieldGID     = "gid"
	FieldGroups  = "groups" // see FormatGroups
	FieldHome    = "home"
	FieldShell   = "shell"
	FieldSSHKeys = "ssh_keys" // see FormatSSHKeys
	// FieldRemoving is Yes if the agent has disabled the account in order to remove it, but has not
	// finished the removal. Otherwise it is empty.
	FieldRemoving = "removing"
)

// EmptyList is the value of FieldGroups and FieldSSHKeys if there are none.
const EmptyList = "(none)"

// MaxSSHKeyBytes is the maximum size of a user's authorized_keys file.
const MaxSSHKeyBytes = 1 << 20

func (*User) traits() traits {
	return traits{
		kind: KindUser, class: classAccount, keyField: "name", canBeAbsent: true,
		removal: removals{created: RemovalRemove, adopted: RemovalRestore},
	}
}

func (u *User) key() string        { return u.Name }
func (*User) eachSecret(visitFunc) {}
func (*User) stores() []Store      { return nil }

func (u *User) cloneInto(r *Resource) {
	r.User = new(*u)
	r.User.UID = clonePointer(u.UID)
	r.User.Groups, r.User.SSHKeys = slices.Clone(u.Groups), slices.Clone(u.SSHKeys)
}

func (u *User) eachText(visit visitFunc) {
	visit("name", &u.Name)
	visit("group", &u.Group)
	visit("home", &u.Home)
	visit("shell", &u.Shell)
	visitEach(visit, "groups", u.Groups)
	visitEach(visit, "ssh_keys", u.SSHKeys)
}

func (u *User) desiredState(map[string]string) (State, error) { return u.State(), nil }

// State returns the desired state of u.
func (u *User) State() State {
	s := State{FieldType: string(KindUser), FieldRemoving: ""}
	if u.UID != nil {
		s[FieldUID] = strconv.FormatInt(*u.UID, 10)
	}
	if u.Group != "" {
		s[accountField(u.Group, FieldGroup, FieldGroupID)] = u.Group
	}
	if u.Groups != nil {
		s[FieldGroups] = FormatGroups(u.Groups)
	}
	if u.Home != "" {
		s[FieldHome] = u.Home
	}
	if u.Shell != "" {
		s[FieldShell] = u.Shell
	}
	if u.SSHKeys != nil {
		s[FieldSSHKeys] = FormatSSHKeys(u.AuthorizedKeys())
	}
	return s
}

// AuthorizedKeys returns the content of the user's authorized_keys file.
func (u *User) AuthorizedKeys() string {
	var text strings.Builder
	for _, key := range u.SSHKeys {
		text.WriteString(strings.TrimSpace(key) + "\n")
	}
	return text.String()
}

// FormatGroups returns group names as a State value: sorted and separated by commas.
func FormatGroups(names []string) string {
	if len(names) == 0 {
		return EmptyList
	}
	return strings.Join(slices.Compact(slices.Sorted(slices.Values(names))), ",")
}

// FormatSSHKeys returns the content of an authorized_keys file as a State value: the
// number of keys and their hash. Order, blank lines and comment lines do not count.
func FormatSSHKeys(text string) string {
	var keys []string
	for line := range strings.Lines(text) {
		line = strings.TrimSpace(line)
		if line != "" && line[0] != '#' {
			keys = append(keys, line)
		}
	}
	if len(keys) == 0 {
		return EmptyList
	}
	slices.Sort(keys)
	keys = slices.Compact(keys)
	return fmt.Sprintf("%d (%s)", len(keys), Hash(strings.Join(keys, "\n")))
}

func (u *User) validate(_ scope, report reportFunc) {
	checkAccountName(u.Name, "name", "a user", report)
	checkAccountID(u.UID, "uid", report)
	checkAccess("", "", u.Group, report) // with no mode and no owner, this checks only the group's name or ID
	for _, name := range u.Groups {
		checkAccountName(name, "groups", "a group", report)
	}
	for _, f := range []struct{ field, path string }{{"home", u.Home}, {"shell", u.Shell}} {
		if f.path == "" {
			continue
		}
		if !isCleanAbsolute(f.path) || strings.Contains(f.path, ":") || strings.ContainsFunc(f.path, unicode.IsControl) {
			report(f.field, "%q must be a clean absolute path without a colon", f.path)
		}
	}
	for i, key := range u.SSHKeys {
		if !IsAuthorizedKey(strings.TrimSpace(key)) { // the error omits the entry, which may be a private key
			report("ssh_keys", "entry %d is not a complete public key; use the one line of a file such as id_ed25519.pub", i+1)
		}
	}
	if len(u.AuthorizedKeys()) > MaxSSHKeyBytes {
		report("ssh_keys", "is larger than %d MiB", MaxSSHKeyBytes>>20)
	}
}

// IsAuthorizedKey reports whether line has the format "[OPTIONS] TYPE KEY [COMMENT]" of
// sshd(8). Any TYPE is accepted, as long as the encoded KEY begins with the same type name.
func IsAuthorizedKey(line string) bool {
	isForbidden := func(r rune) bool { return r != '\t' && unicode.IsControl(r) }
	if strings.HasPrefix(line, "#") || strings.ContainsFunc(line, isForbidden) {
		return false
	}
	return indexOfSSHKey(strings.Fields(line)) >= 0
}

// indexOfSSHKey returns the index of the encoded key among the words of an authorized_keys line,
// or -1. That is the first word in base64 whose content begins with the type in the previous word.
func indexOfSSHKey(words []string) int {
	for i := 1; i < len(words); i++ {
		key, err := base64.StdEncoding.DecodeString(words[i])
		if err != nil {
			continue // the word is not a key
		}
		if parts := splitSSHStrings(key); len(parts) > 1 && parts[0] == words[i-1] {
			return i
		}
	}
	return -1
}

// splitSSHStrings splits a sequence of length-prefixed strings (RFC 4251, section 5). It
// returns nil if the last string is cut off.
func splitSSHStrings(b []byte) (parts []string) {
	for len(b) > 0 {
		if len(b) < 4 {
			return nil
		}
		length, rest := binary.BigEndian.Uint32(b), b[4:]
		if uint64(length) > uint64(len(rest)) {
			return nil
		}
		parts = append(parts, string(rest[:length]))
		b = rest[length:]
	}
	return parts
}

func checkAccountName(name, field, what string, report reportFunc) {
	if !isAccountName(name) {
		report(field, "%q is not a valid name for %s", name, what)
	}
}

func checkAccountID(id *int64, field string, report reportFunc) {
	const maxID = 1<<32 - 2 // system calls treat 1<<32 - 1 as "no ID"
	if id != nil && (*id < 0 || *id > maxID) {
		report(field, "must be from 0 to %d", int64(maxID))
	}
}
