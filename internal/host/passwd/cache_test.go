package passwd

import (
	"path/filepath"
	"testing"
)

// A root that contains only the agent has no /etc/passwd.
func TestNoAccounts(t *testing.T) {
	a := Cache{File: filepath.Join(t.TempDir(), "passwd")}
	err := a.Load()
	if err != nil || a.LookupName(0) != "root" || a.LookupName(7) != "7" {
		t.Errorf("%v: %q and %q", err, a.LookupName(0), a.LookupName(7))
	}
	if _, err := a.LookupID("anna"); err == nil {
		t.Error("an unknown account was resolved")
	}
}
