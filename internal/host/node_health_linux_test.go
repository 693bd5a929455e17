package host

import (
	"errors"
	"reflect"
	"testing"

	"muster.internal/api"
)

func TestFailedReadingOfInterfacesKeepsTheLastOne(t *testing.T) {
	interrupted := errors.New("the dump was interrupted")
	fail := func() ([]api.NetworkInterface, error) { return nil, interrupted }

	var w serviceWatch
	if _, err := w.readInterfaces(fail); !errors.Is(err, interrupted) {
		t.Errorf("without an earlier reading, the error is %v, want %v", err, interrupted)
	}

	w.interfaces = []api.NetworkInterface{{Name: "eth0", Addresses: []string{"192.0.2.7/24"}}}
	got, err := w.readInterfaces(fail)
	if err != nil {
		t.Fatalf("after an earlier reading: %v", err)
	}
	if !reflect.DeepEqual(got, w.interfaces) {
		t.Errorf("the interfaces are %+v, want %+v", got, w.interfaces)
	}
}
