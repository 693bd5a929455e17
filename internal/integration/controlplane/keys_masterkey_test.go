package controlplane_test

import (
	"bytes"
	"errors"
	"testing"

	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
)

// TestWrongMasterKeyIsRejectedUntilAdopted checks that a different master key is
// rejected until it is adopted.
func TestWrongMasterKeyIsRejectedUntilAdopted(t *testing.T) {
	for name, url := range map[string]func(*testing.T) string{
		"sqlite": func(t *testing.T) string { return SQLiteURL(t) }, "postgres": func(t *testing.T) string { return PostgresURL(t) }} {
		t.Run(name, func(t *testing.T) {
			o := store.Options{URL: url(t), MasterKey: MasterKey} // the key that the template database was created with
			other := o
			other.MasterKey = bytes.Repeat([]byte{2}, 32)
			try := func(o store.Options) error {
				s, err := OpenFixture(t.Context(), o)
				if err == nil {
					err = s.Close()
				}
				return err
			}
			for range 2 {
				if err := try(o); err != nil {
					t.Fatal(err)
				}
			}
			if err := try(other); !errors.Is(err, store.ErrWrongMasterKey) {
				t.Errorf("another key: %v", err)
			}
			if _, err := store.AdoptMasterKey(t.Context(), other, StartTime, Ada, nil); err != nil {
				t.Fatal(err)
			}
			if err := try(other); err != nil {
				t.Errorf("the adopted key: %v", err)
			}
			if err := try(o); !errors.Is(err, store.ErrWrongMasterKey) {
				t.Errorf("the previous key: %v", err)
			}
		})
	}
}
