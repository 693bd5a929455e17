package resource

import "strings"

// KindSymlink is the kind of a Symlink.
const KindSymlink Kind = "symlink"

// A Symlink is a symbolic link. Its target need not exist.
type Symlink struct {
	Path   string `json:"path"`
	Target string `json:"target,omitempty"` // required unless the link is absent
}

func (*Symlink) traits() traits {
	return traits{
		kind: KindSymlink, class: classLeaf, keyField: "path", canBeAbsent: true,
		removal: removals{created: RemovalRemove, adopted: RemovalRestore},
	}
}

func (l *Symlink) key() string           { return l.Path }
func (l *Symlink) cloneInto(r *Resource) { r.Symlink = new(*l) }
func (*Symlink) eachSecret(visitFunc)    {}
func (*Symlink) stores() []Store         { return nil }

func (l *Symlink) eachText(visit visitFunc) {
	visit("path", &l.Path)
	visit("target", &l.Target)
}

func (l *Symlink) validate(in scope, report reportFunc) {
	checkPath(l.Path, report)
	switch {
	case l.Target == "" && !in.absent:
		report("target", "is required")
	case strings.ContainsFunc(l.Target, isControl):
		report("target", "%q contains control characters", l.Target)
	case len(l.Target) > 4095:
		report("target", "is longer than 4095 bytes")
	}
}

func (l *Symlink) desiredState(map[string]string) (State, error) {
	return State{FieldType: string(KindSymlink), FieldTarget: l.Target}, nil
}
