package resource

import (
	"cmp"
	"reflect"
	"slices"
)

// A Kind is a type of resource, as named in JSON.
type Kind string

// A spec is the kind-specific part of a Resource, such as a *File or a *Service. Declarations and
// modules handle every kind through this interface.
type spec interface {
	// traits returns the fixed properties of the kind. It must accept a nil receiver.
	traits() traits
	// key returns the path or name that identifies the resource among those of its kind.
	key() string
	// validate reports each invalid field, by its name without the kind: "path", not "file.path".
	validate(in scope, report reportFunc)
	// desiredState returns the state that the agent must find on the machine after an apply. names
	// maps the variables of file templates to their values.
	desiredState(names map[string]string) (State, error)
	// cloneInto stores a deep copy of the receiver in the field of r for this kind, such as r.File.
	cloneInto(r *Resource)
	// eachText visits the fields in which a module may use variables.
	eachText(visit visitFunc)
	// eachSecret visits the fields that may hold a secret. Redaction hides only these fields.
	eachSecret(visit visitFunc)
	// stores returns where the resource keeps data. The planner protects only the data in these stores.
	stores() []Store
}

// A restartable is a spec that is restarted or reloaded when certain other resources change.
type restartable interface {
	triggers() (restartOn, reloadOn []Ref)
}

// traits holds the properties that all resources of one kind share. They can be looked up by Kind,
// so code that has only a Ref can use them.
type traits struct {
	kind     Kind
	class    class
	keyField string // the JSON name of the field that identifies a resource, such as "path"
	// removal is what happens to a resource that is no longer declared.
	removal     removals
	canBeAbsent bool
	// whyNotAdopted is the error message for "adopt": true. It is empty if the kind can be adopted.
	whyNotAdopted string
}

// A class groups kinds that share rules.
type class int

const (
	classOther    class = iota
	classLeaf           // a file or symbolic link, which can have no paths below it
	classTree           // a directory or archive, which can have paths below it
	classMount          // a disk that is mounted at a path
	classWorkload       // a service, container or virtual machine; Resource.Stopped applies to it
	classAccount
	classPoolMembership // a disk's membership in the node's pool; only the control plane declares it
)

// removals says what the agent does with a resource that is no longer declared, depending on how
// the agent came to own the resource (see Origin). An empty field means RemovalForget.
type removals struct{ created, adopted, found Removal }

// A scope is the context in which a spec is validated.
type scope struct {
	values map[string]string // the declaration's Values
	absent bool              // the resource is declared as absent (Resource.Absent)
}

// A visitFunc receives the name of a field and a pointer to its text, which it may modify.
type visitFunc = func(field string, text *string)

// visitEach calls visit for each element of a list, and stores the element back into the list.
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
	// Name distinguishes stores of the same type. In a module, the name may contain template variables.
	Name string
	// Disposable means that a module can do without the contents.
	Disposable bool
}

// Kinds lists every resource kind, in the order of the kind fields of Resource.
var Kinds []Kind

var kindTraits = map[Kind]*traits{}

// init derives Kinds and kindTraits from the leading fields of Resource, whose types implement spec.
func init() {
	for f := range reflect.TypeFor[Resource]().Fields() {
		s, isKind := reflect.Zero(f.Type).Interface().(spec)
		if !isKind {
			break // the remaining fields are options, such as Absent
		}
		t := s.traits()
		Kinds = append(Kinds, t.kind)
		kindTraits[t.kind] = &t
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

// unknownTraits are the traits assumed for a kind that only a newer version of muster knows.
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

// IsLeaf reports whether k is a file or a symbolic link. No path can be declared below either.
func (k Kind) IsLeaf() bool { return k.is(classLeaf) }

// HoldsPaths reports whether other paths can be declared inside a resource of kind k.
func (k Kind) HoldsPaths() bool { return k.is(classTree, classMount) }
