package resource

import (
	"encoding/base64"
	"regexp"
	"slices"
	"strings"
)

// An Access is one way into a machine that a module or the node's own declaration gives: an
// account, one of its SSH keys, or its membership in a group.
type Access struct {
	Module string `json:"module,omitempty"` // empty for the node's own declaration
	User   string `json:"user"`
	Key    string `json:"key,omitempty"` // a hash of the key and its options
	Group  string `json:"group,omitempty"`
}

// String names the access, for a report about its user.
func (a Access) String() string {
	switch {
	case a.Key != "":
		return "an SSH key"
	case a.Group != "":
		return "the membership in " + a.Group
	}
	return "the account"
}

// A Revocation records that a change took an Access away, so that nothing older returns it.
type Revocation struct {
	Access
	Version int64 `json:"version"` // the Part.Version that took it away
	// OwnVersion is that of the node's own declaration at the time, whose values modules may use.
	OwnVersion int64 `json:"own_version,omitempty"`
	// Placement is set if the access ended because this placement was removed. Another may give it.
	Placement string `json:"placement,omitempty"`
}

// YieldsTo reports whether part p, which gives the access, results from a later decision than r.
// ownVersion is that of p's declaration.
func (r Revocation) YieldsTo(p *Part, ownVersion int64) bool {
	if r.Placement != "" {
		return p.ID != r.Placement || p.Version > r.Version
	}
	return p.Version > r.Version || p.Version == r.Version && ownVersion >= r.OwnVersion
}

// IsService reports whether u is an account for a program, which nobody logs in to. A rollback
// restores it in full, because the older version of the program needs it.
func (u *User) IsService() bool { return u.System && len(u.SSHKeys) == 0 }

// Access returns the access that r gives if the named module declares it.
func (r *Resource) Access(module string) []Access {
	u := r.User
	if u == nil || r.Absent {
		return nil
	}
	all := []Access{{Module: module, User: u.Name}}
	for _, line := range u.SSHKeys {
		all = append(all, Access{Module: module, User: u.Name, Key: keyIdentity(line)})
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

// ControlsAccess reports whether an outside change to r can let someone in: r is an account, has a
// secret or SSH public keys, or configures logins.
func (r *Resource) ControlsAccess() bool {
	const publicKeyStart = " AAAA" // a key begins with the length of its type's name, in base64
	if r.File != nil && strings.Contains(r.File.Content+r.File.Template, publicKeyStart) {
		return true
	}
	return r.Kind().IsAccount() || r.IsSecret() || accessPaths.MatchString(r.Path())
}

// keyIdentity returns the hash of a line of authorized_keys without its comment.
func keyIdentity(line string) string {
	words := strings.Fields(line)
	for i := 1; i < len(words); i++ {
		key, err := base64.StdEncoding.DecodeString(words[i])
		if parts := splitSSHStrings(key); err == nil && len(parts) > 1 && parts[0] == words[i-1] {
			words = words[:i+1]
		}
	}
	return Hash(strings.Join(words, " "))
}

// WithoutRevoked returns d without the access that was revoked, and what it left out. An account
// that the other resources may need stays, without its revoked keys and groups.
func (d *Declaration) WithoutRevoked(revocations []Revocation) (_ *Declaration, withheld []Access) {
	if len(revocations) == 0 {
		return d, nil
	}
	revoked := make(map[Access]bool, len(revocations))
	for _, r := range revocations {
		revoked[r.Access] = true
	}
	owners := map[*Resource][]*Contents{}
	for _, c := range d.Split() {
		for _, r := range c.All {
			if r.User != nil && !r.Absent && !r.User.IsService() {
				owners[r] = append(owners[r], c)
			}
		}
	}
	out := *d
	out.Resources = make([]Resource, 0, len(d.Resources))
	for i := range d.Resources {
		r, of := d.Resources[i], owners[&d.Resources[i]]
		withhold := func(a Access) bool {
			a.User = r.User.Name
			first := of[0].Module
			for _, c := range of { // one part that still gives it is enough
				if a.Module, first = c.Module, min(first, c.Module); !revoked[a] {
					return false
				}
			}
			a.Module = first
			withheld = append(withheld, a)
			return true
		}
		if len(of) > 0 {
			if !d.needsAccount(r.User, of) && withhold(Access{}) {
				continue
			}
			u := *r.User
			u.SSHKeys = slices.DeleteFunc(slices.Clone(u.SSHKeys), func(line string) bool {
				return withhold(Access{Key: keyIdentity(line)})
			})
			u.Groups = slices.DeleteFunc(slices.Clone(u.Groups), func(g string) bool { return withhold(Access{Group: g}) })
			if u.Group != "" && withhold(Access{Group: u.Group}) {
				u.Group = ""
			}
			r.User = &u
		}
		out.Resources = append(out.Resources, r)
	}
	if len(withheld) == 0 {
		return d, nil
	}
	return &out, withheld
}

// needsAccount reports whether a workload of the given parts may run as u, or u owns a path.
func (d *Declaration) needsAccount(u *User, of []*Contents) bool {
	hasWorkload := slices.ContainsFunc(of, func(c *Contents) bool { return c.Has((*Resource).IsWorkload) })
	return u.System || len(u.SSHKeys) == 0 && hasWorkload || slices.ContainsFunc(d.Resources, func(r Resource) bool {
		return r.File != nil && r.File.Owner == u.Name || r.Directory != nil && r.Directory.Owner == u.Name ||
			r.Archive != nil && r.Archive.Owner == u.Name
	})
}
