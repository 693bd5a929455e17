package agent

import (
	"errors"
	"testing"

	"muster.internal/api/resource"
)

type faultyDisks struct{ Resources }

func (faultyDisks) Verify(r *resource.Resource) error {
	if r.Disk != nil {
		return errors.New("read-only")
	}
	return nil
}

func TestFaultIsReportedAndBlocksNothing(t *testing.T) {
	d, err := resource.Parse("d", []byte(onDisk))
	if err != nil {
		t.Fatal(err)
	}
	m := newFake()
	r, err := Apply(Work{Declaration: &d}, faultyDisks{m}, newLedger(m.powerSupply))
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range r.Lines {
		if isFailedOrUnknown(line.Outcome) != (line.Ref.Kind() == resource.KindDisk) {
			t.Errorf("%+v", line)
		}
	}
}
