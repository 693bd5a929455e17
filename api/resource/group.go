package resource

import "strconv"

// A Group is a local group. Its members are declared on each User.
type Group struct {
	Name string `json:"name"`
	GID  *int64 `json:"gid,omitempty"`
	// System gives a new group an ID from the range for services.
	System bool `json:"system,omitempty"`
}

// State returns the desired state of g.
func (g *Group) State() State {
	s := State{FieldType: string(KindGroup)}
	if g.GID != nil {
		s[FieldGID] = strconv.FormatInt(*g.GID, 10)
	}
	return s
}

func (g *Group) validateFields(report reportFunc) {
	checkAccountName(g.Name, "name", "a group", report)
	checkAccountID(g.GID, "gid", report)
}
