package blueprint

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// A Login is access that a user resource gives: the account itself, or one of its groups or SSH keys.
type Login struct {
	Account string `json:"account"`
	Group   string `json:"group,omitempty"`
	Key     string `json:"key,omitempty"` // the fingerprint, or a hash of a template
}

func (l Login) String() string {
	switch {
	case l.Group != "":
		return "group " + l.Group + " of " + l.Account
	case l.Key != "":
		return "SSH key " + l.Key + " of " + l.Account
	}
	return "account " + l.Account
}

// Accounts holds the resources of a module or of a node's own declaration.
type Accounts struct {
	Resources []resource.Resource
	Values    map[string]string // a module's defaults, which may hold keys
}

// keyOf identifies a line of ssh_keys, whatever its options and comment.
func (a Accounts) keyOf(line string) string {
	if name, ok := strings.CutPrefix(strings.Trim(line, "{} "), "values."); ok && a.Values[name] != "" {
		line = a.Values[name]
	}
	words := strings.Fields(line)
	for i := 1; i < len(words); i++ {
		if fingerprint, _ := api.DescribeSSHKey(words[i-1] + " " + words[i]); fingerprint != "" && strings.HasPrefix(words[i], "AAAA") {
			return fingerprint
		}
	}
	return resource.Hash(line)
}

// logins omits service accounts without keys, as which nobody logs in.
func (a Accounts) logins() (all []Login) {
	for _, r := range a.Resources {
		u := r.User
		if u == nil || r.Absent || u.System && len(u.SSHKeys) == 0 {
			continue
		}
		if !u.System {
			all = append(all, Login{Account: u.Name})
		}
		for _, group := range u.Groups {
			all = append(all, Login{Account: u.Name, Group: group})
		}
		for _, line := range u.SSHKeys {
			all = append(all, Login{Account: u.Name, Key: a.keyOf(line)})
		}
	}
	return all
}

// RevokedBy returns the logins that a has and next lacks.
func (a Accounts) RevokedBy(next Accounts) []Login {
	return slices.DeleteFunc(a.logins(), loginSet(next.logins()).has)
}

// Without returns the resources without the revoked logins, and whether they had any. It does
// not modify a.
func (a Accounts) Without(revoked []Login) (kept []resource.Resource, changed bool) {
	gone := loginSet(revoked)
	if !slices.ContainsFunc(a.logins(), gone.has) {
		return a.Resources, false
	}
	kept = []resource.Resource{}
	removed := map[resource.Ref]bool{}
	for _, r := range a.Resources {
		if r.User != nil && !r.Absent {
			u := *r.User
			if gone[Login{Account: u.Name}] {
				removed[r.Ref()] = true
				continue
			}
			u.Groups = slices.DeleteFunc(slices.Clone(u.Groups), func(g string) bool { return gone[Login{Account: u.Name, Group: g}] })
			u.SSHKeys = slices.DeleteFunc(slices.Clone(u.SSHKeys), func(k string) bool { return gone[Login{Account: u.Name, Key: a.keyOf(k)}] })
			r.User = &u
		}
		r.After = slices.DeleteFunc(slices.Clone(r.After), func(ref resource.Ref) bool { return removed[ref] })
		kept = append(kept, r)
	}
	return kept, true
}

type logins map[Login]bool

func (s logins) has(l Login) bool { return s[l] }

func loginSet(all []Login) logins {
	s := logins{}
	for _, l := range all {
		s[l] = true
	}
	return s
}
