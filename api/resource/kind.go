package resource

import (
	"cmp"
	"reflect"
	"slices"
)

// A Kind is a type of resource, as named in JSON.
type Kind string

// A spec is the value of one of the kind fields of a Resource. Its methods are all that declarations
// and modules need to know about the kind.
type spec interface {
	// traits returns what is true of the kind. It must accept a nil receiver.
	traits() traits
	// key returns the path or name that identifies the resource among those of its kind.
	key() string
	// validate reports each invalid field, by its name within the kind.
	validate(in scope, report reportFunc)
	// desiredState returns what the driver must read back. names has the variables of templates.
	desiredState(names map[string]string) (State, error)
	// cloneInto sets the kind's field of r to a deep copy.
	cloneInto(r *Resource)
	// eachText visits the fields in which a module may use variables.
	eachText(visit visitFunc)
	// eachSecret visits the fields that may hold a secret. Redaction hides no others.
	eachSecret(visit visitFunc)
	// stores returns where the resource keeps data. The planner protects no other data.
	stores() []Store
}

// A restartable is a spec that reacts when other resources change.
type restartable interface {
	triggers() (restartOn, reloadOn []Ref)
}

// traits describes a kind, for code that may have only a Ref.
type traits struct {
	kind     Kind
	class    class
	keyField string // the name in JSON of the field that key returns
	// removal is what happens to a resource that is no longer declared.
	removal     removals
	canBeAbsent bool
	// whyNotAdopted is the error for "adopt": true, or "" if that is allowed.
	whyNotAdopted string
}

// A class groups kinds that share rules.
type class int

const (
	classOther    class = iota
	classLeaf           // a path with nothing below it
	classTree           // a path with other paths below it
	classMount          // a file system on a path
	classWorkload       // runs, and honors Resource.Stopped
	classAccount
	classPoolMembership // only the control plane declares it
)

// removals gives the Removal for each Origin. An empty one means RemovalForget.
type removals struct{ created, adopted, found Removal }

// A scope is what validation needs to know beyond the spec.
type scope struct {
	values map[string]string // of the declaration
	absent bool              // of the resource
}

// A visitFunc may modify the text of a field.
type visitFunc = func(field string, text *string)

// visitEach visits the elements of a list.
func visitEach[T ~string](visit visitFunc, field string, list []T) {
	for i := range list {
		text := string(list[i])
		visit(field, &text)
		list[i] = T(text)
	}
}

// clonePointer returns a pointer to a copy of *p, or nil.
func clonePointer[T any](p *T) *T {
	if p == nil {
		return nil
	}
	return new(*p)
}

// A Store is a place where a resource keeps data.
type Store struct {
	Type string // StoreMount, StoreGuestDisk or StoreDisk
	// Name identifies the place among those of its type. In a module it may contain variables.
	Name string
	// Disposable means that a module can do without the contents.
	Disposable bool
}

// Kinds lists every resource kind. Kinds[i] is that of field i of Resource.
var Kinds []Kind

var kindTraits = map[Kind]*traits{}

func init() {
	for f := range reflect.TypeFor[Resource]().Fields() {
		s, isKind := reflect.Zero(f.Type).Interface().(spec)
		if !isKind { // the options follow the kinds
			break
		}
		t := s.traits()
		Kinds, kindTraits[t.kind] = append(Kinds, t.kind), &t
	}
}

// countKinds returns how many kind fields of r are set.
func (r *Resource) countKinds() (n int) {
	for i := range Kinds {
		if !reflect.ValueOf(r).Elem().Field(i).IsNil() {
			n++
		}
	}
	return n
}

// unknownTraits are those of a kind from a newer version.
var unknownTraits = traits{keyField: "name"}

func (k Kind) traits() *traits { return cmp.Or(kindTraits[k], &unknownTraits) }

// keyField returns the path of the field that identifies a resource, such as "file.path".
func (k Kind) keyField() string { return string(k) + "." + k.traits().keyField }

func (k Kind) is(classes ...class) bool { return slices.Contains(classes, k.traits().class) }

// IsWorkload reports whether k is a service, a container or a virtual machine.
func (k Kind) IsWorkload() bool { return k.is(classWorkload) }

// IsAccount reports whether k is a user or a group.
func (k Kind) IsAccount() bool { return k.is(classAccount) }

// IsPath reports whether k is a file, directory, symbolic link or archive.
func (k Kind) IsPath() bool { return k.is(classLeaf, classTree) }

// IsLeaf reports whether k is a file or a symbolic link. No path can be declared below one.
func (k Kind) IsLeaf() bool { return k.is(classLeaf) }

// HoldsPaths reports whether other paths can be declared inside a resource of kind k.
func (k Kind) HoldsPaths() bool { return k.is(classTree, classMount) }
