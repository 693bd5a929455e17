package resource

import "strconv"

// KindGroup is the kind of a Group.
const KindGroup Kind = "group"

// A Group is a local group. Its members are declared on each User.
type Group struct {
	Name string `json:"name"`
	GID  *int64 `json:"gid,omitempty"`
	// System gives a new group an ID from the range that is reserved for system accounts.
	System bool `json:"system,omitempty"`
}

func (*Group) traits() traits {
	return traits{
		kind: KindGroup, class: classAccount, keyField: "name", canBeAbsent: true,
		removal: removals{created: RemovalRemove, adopted: RemovalRestore},
	}
}

func (g *Group) key() string              { return g.Name }
func (g *Group) eachText(visit visitFunc) { visit("name", &g.Name) }
func (*Group) eachSecret(visitFunc)       {}
func (*Group) stores() []Store            { return nil }

func (g *Group) cloneInto(r *Resource) {
	r.Group = new(*g)
	r.Group.GID = clonePointer(g.GID)
}

func (g *Group) desiredState(map[string]string) (State, error) {
	s := State{FieldType: string(KindGroup)}
	if g.GID != nil {
		s[FieldGID] = strconv.FormatInt(*g.GID, 10)
	}
	return s, nil
}

func (g *Group) validate(_ scope, report reportFunc) {
	checkAccountName(g.Name, "name", "a group", report)
	checkAccountID(g.GID, "gid", report)
}
