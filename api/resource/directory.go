package resource

import "cmp"

// KindDirectory is the kind of a Directory.
const KindDirectory Kind = "directory"

// A Directory declares that a directory exists, with a mode and an owner. The agent does not manage
// the directory's contents.
type Directory struct {
	Path  string `json:"path"`
	Mode  string `json:"mode,omitempty"` // octal; default "0755"
	Owner string `json:"owner,omitempty"`
	Group string `json:"group,omitempty"`
}

func (*Directory) traits() traits {
	return traits{
		kind: KindDirectory, class: classTree, keyField: "path", canBeAbsent: true,
		removal: removals{created: RemovalRemove, adopted: RemovalRestore},
	}
}

func (d *Directory) key() string           { return d.Path }
func (d *Directory) cloneInto(r *Resource) { r.Directory = new(*d) }
func (*Directory) eachSecret(visitFunc)    {}
func (*Directory) stores() []Store         { return nil }

func (d *Directory) eachText(visit visitFunc) {
	visit("path", &d.Path)
	visit("mode", &d.Mode)
	visit("owner", &d.Owner)
	visit("group", &d.Group)
}

func (d *Directory) validate(_ scope, report reportFunc) {
	checkPath(d.Path, report)
	checkAccess(d.Mode, d.Owner, d.Group, report)
}

func (d *Directory) desiredState(map[string]string) (State, error) {
	return pathState(KindDirectory, cmp.Or(d.Mode, "0755"), d.Owner, d.Group, ""), nil
}
