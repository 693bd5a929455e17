package resource

import (
	"regexp"
	"slices"
	"strings"
)

// An Access is a login right on a machine, granted by a user resource that belongs to a module or is
// declared directly on the node. It is an SSH key of the user if Key is set, a group membership if
// Group is set, and otherwise the account itself.
type Access struct {
	Module string `json:"module,omitempty"` // empty if the user is declared directly on the node
	User   string `json:"user"`
	Key    string `json:"key,omitempty"` // a hash of the key and its options
	Group  string `json:"group,omitempty"`
}

// String describes the access without naming its user, as in "the membership in sudo".
func (a Access) String() string {
	switch {
	case a.Key != "":
		return "an SSH key"
	case a.Group != "":
		return "the membership in " + a.Group
	}
	return "the account"
}

// A Revocation records that a change removed an Access. A later revert or rollback must not grant
// that access again, although the restored older version still declares the access.
type Revocation struct {
	Access
	Version int64 `json:"version"` // of the module, or of the node's direct declaration, that removed the access
	// OwnVersion is the version that the declaration made directly on the node had when the access was
	// removed. That declaration supplies {{ values.NAME }} to modules, so a change to it can remove a
	// module's account or key while the module's version stays the same.
	OwnVersion int64 `json:"own_version,omitempty"`
	// Placement is the ID of the placement whose removal ended the access, if that was the cause.
	// A different placement may then grant the access again.
	Placement string `json:"placement,omitempty"`
	// Reselected is the AccessVersion.Reselected that this placement had at the time. Only the agent sets it.
	Reselected int64 `json:"reselected,omitempty"`
}

// An AccessVersion says in which ways the access that a part grants is newer than the part's module version.
type AccessVersion struct {
	// Keys is a newer version of the module that declares all the SSH keys of the part, or 0.
	Keys int64 `json:"keys,omitempty"`
	// Reselected is the generation in which the placement's module selected the node again, after a pause had
	// delayed the placement's removal, or 0. The placement then grants access as a new one would.
	Reselected int64 `json:"reselected,omitempty"`
}

// VersionOf returns the version that decides whether the part grants the access a.
func (c *Contents) VersionOf(a Access) int64 {
	if a.Key != "" {
		return max(c.Version, c.Access.Keys)
	}
	return c.Version
}

// YieldsTo reports whether the revocation ends because p, a part of a declaration that grants the
// access again, is not a rollback to a version from before the revocation. ownVersion is the version
// of the resources and values declared directly on the node (OwnPart) in the same declaration.
func (r Revocation) YieldsTo(p *Contents, ownVersion int64) bool {
	version := p.VersionOf(r.Access)
	if r.Placement != "" {
		return p.ID != r.Placement || version > r.Version || p.Access.Reselected > r.Reselected
	}
	if version == r.Version {
		return ownVersion >= r.OwnVersion
	}
	return version > r.Version
}

// IsService reports whether u is an account for a program, which nobody logs in to. A rollback
// restores such an account in full, because the older version of the program needs the account.
func (u *User) IsService() bool { return u.System && len(u.SSHKeys) == 0 }

// Access returns the account, SSH keys and group memberships that r grants, attributed to the given
// module. It returns nil unless r is a user that is declared to exist.
func (r *Resource) Access(module string) []Access {
	u := r.User
	if u == nil || r.Absent {
		return nil
	}
	all := []Access{{Module: module, User: u.Name}}
	for _, line := range u.SSHKeys {
		all = append(all, Access{Module: module, User: u.Name, Key: KeyIdentity(line)})
	}
	for _, group := range append([]string{u.Group}, u.Groups...) {
		if group != "" {
			all = append(all, Access{Module: module, User: u.Name, Group: group})
		}
	}
	return all
}

// accessPaths matches the paths that decide who may log in or become root.
var accessPaths = regexp.MustCompile(`authorized_(keys|principals)|/\.ssh(/|$)|/\.k5login$|/etc/(ssh|dropbear|sudoers|doas|pam\.|security|polkit-1)`)

// ControlsLogins reports whether the resource decides who may log in or become root: it is an account,
// or a path such as an authorized_keys or sudoers file.
func (ref Ref) ControlsLogins() bool {
	return ref.Kind().IsAccount() || ref.Kind().IsPath() && accessPaths.MatchString(ref.Key())
}

// KeyIdentity returns the hash of a line of authorized_keys without its comment.
func KeyIdentity(line string) string {
	words := strings.Fields(line)
	if i := indexOfSSHKey(words); i >= 0 {
		words = words[:i+1]
	}
	return Hash(strings.Join(words, " "))
}

// KeyIdentities returns the KeyIdentity of a line of authorized_keys, followed by that of its key without options.
func KeyIdentities(line string) []string {
	words := strings.Fields(line)
	if i := indexOfSSHKey(words); i >= 0 {
		words = words[i-1:]
	}
	return []string{KeyIdentity(line), KeyIdentity(strings.Join(words, " "))}
}

// HasKey reports whether one of the lines of authorized_keys has the same key and options as line.
func HasKey(lines []string, line string) bool {
	if slices.Contains(lines, line) {
		return true // saves the hashing
	}
	identity := KeyIdentity(line)
	return slices.ContainsFunc(lines, func(other string) bool { return KeyIdentity(other) == identity })
}

// LosesKey reports whether the first list of lines of authorized_keys has a key that the second lacks.
func LosesKey(before, after []string) bool {
	return slices.ContainsFunc(before, func(line string) bool { return !HasKey(after, line) })
}

// WithoutRevoked returns a copy of d without the revoked accounts, SSH keys and group memberships,
// and lists what it withheld. A revoked account that other resources may need stays, but loses its
// revoked keys and groups. If nothing is withheld, the result is d itself.
func (d *Declaration) WithoutRevoked(revocations []Revocation) (_ *Declaration, withheld []Access) {
	if len(revocations) == 0 {
		return d, nil
	}
	revoked := make(map[Access]bool, len(revocations))
	for _, r := range revocations {
		revoked[r.Access] = true
	}
	// For each login account, find the parts of d (placements, or the resources declared directly on the
	// node) that declare it. Revocations affect only these accounts.
	partsOfLogin := map[*Resource][]*Contents{}
	for _, part := range d.Split() {
		for _, r := range part.All {
			if r.User != nil && !r.Absent && !r.User.IsService() {
				partsOfLogin[r] = append(partsOfLogin[r], part)
			}
		}
	}
	out := *d
	out.Resources = make([]Resource, 0, len(d.Resources))
	for i := range d.Resources {
		r, parts := d.Resources[i], partsOfLogin[&d.Resources[i]]
		if len(parts) == 0 {
			out.Resources = append(out.Resources, r)
			continue
		}
		// withhold reports whether an access of this user is revoked for every part that declares
		// the user. If so, it appends the access to withheld once, attributed to the alphabetically
		// first of those parts' modules. The zero Access stands for the account itself.
		withhold := func(a Access) bool {
			a.User = r.User.Name
			firstModule := parts[0].Module
			for _, part := range parts {
				a.Module = part.Module
				if !revoked[a] {
					return false
				}
				firstModule = min(firstModule, part.Module)
			}
			a.Module = firstModule
			withheld = append(withheld, a)
			return true
		}
		if !d.needsAccount(r.User, parts) && withhold(Access{}) {
			continue // the whole account is left out
		}
		u := *r.User
		u.SSHKeys = slices.DeleteFunc(slices.Clone(u.SSHKeys), func(line string) bool {
			return withhold(Access{Key: KeyIdentity(line)})
		})
		u.Groups = slices.DeleteFunc(slices.Clone(u.Groups), func(g string) bool { return withhold(Access{Group: g}) })
		if u.Group != "" && withhold(Access{Group: u.Group}) {
			u.Group = ""
		}
		r.User = &u
		out.Resources = append(out.Resources, r)
	}
	if len(withheld) == 0 {
		return d, nil
	}
	return &out, withheld
}

// needsAccount reports whether other resources may depend on the account u, because a program may
// run as u or a declared path belongs to u. parts are the parts that declare u.
func (d *Declaration) needsAccount(u *User, parts []*Contents) bool {
	hasWorkload := slices.ContainsFunc(parts, func(c *Contents) bool { return c.Has((*Resource).IsWorkload) })
	// An account without SSH keys that is declared beside a workload probably exists to run it.
	mayRunProgram := u.System || (len(u.SSHKeys) == 0 && hasWorkload)
	return mayRunProgram || slices.ContainsFunc(d.Resources, func(r Resource) bool {
		ownsFile := r.File != nil && r.File.Owner == u.Name
		ownsDirectory := r.Directory != nil && r.Directory.Owner == u.Name
		ownsArchive := r.Archive != nil && r.Archive.Owner == u.Name
		return ownsFile || ownsDirectory || ownsArchive
	})
}
