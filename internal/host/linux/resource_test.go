package linux

import (
	"testing"

	"muster.internal/api/resource"
)

// Every kind has a driver with the operations that the removal table needs.
func TestDriversCoverEveryKind(t *testing.T) {
	drivers := newDrivers(&Machine{}, &pathDriver{}, &diskDriver{}, newServiceDriver(), &packageDriver{}, &accountDriver{})
	for _, kind := range resource.Kinds {
		if kind == resource.KindAction {
			continue
		}
		d := drivers[kind]
		if d.read == nil || d.put == nil {
			t.Errorf("%s has no read or put", kind)
		}
		supported := map[resource.Removal]bool{
			resource.RemovalForget:  true,
			resource.RemovalRemove:  d.remove != nil,
			resource.RemovalUnmount: d.remove != nil,
			resource.RemovalRejoin:  d.remove != nil,
			resource.RemovalStop:    d.stop != nil,
			resource.RemovalRestore: d.restore != nil,
		}
		for _, origin := range []resource.Origin{resource.OriginCreated, resource.OriginAdopted, resource.OriginFound} {
			o := resource.Owned{Ref: resource.NewRef(kind, "x"), Origin: origin}
			if !supported[o.Removal()] {
				t.Errorf("%s (%s) does not support removal by %v", kind, origin, o.Removal())
			}
		}
	}
}
