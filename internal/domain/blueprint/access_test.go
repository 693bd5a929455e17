package blueprint

import (
	"reflect"
	"testing"

	"muster.internal/api/resource"
)

func TestRevokedAccessCanBeRepeated(t *testing.T) {
	before := []resource.Resource{
		{User: &resource.User{Name: "bob"}},
		{User: &resource.User{Name: "postgres", System: true}},
		{User: &resource.User{Name: "ada", Groups: []string{"sudo", "adm"}, SSHKeys: []string{"stolen", "kept"}}, After: []resource.Ref{"user:bob"}},
	}
	ada := resource.User{Name: "ada", Groups: []string{"adm"}, SSHKeys: []string{"kept"}}
	after := []resource.Resource{{User: &resource.User{Name: "bob"}, Absent: true}, {User: &ada}}
	revoked := RevokedAccess(before, after)
	if len(revoked) != 3 {
		t.Fatalf("revoked %+v, want an account, a key and a group", revoked)
	}
	got, changed := WithoutAccess(before, revoked)
	if !changed || len(got) != 2 || len(got[1].After) != 0 || !reflect.DeepEqual(*got[1].User, ada) {
		t.Errorf("kept %+v", got)
	}
	if again := RevokedAccess(before, after); !reflect.DeepEqual(again, revoked) {
		t.Errorf("the input was modified: %+v", again)
	}
	if _, changed := WithoutAccess(after, revoked); changed {
		t.Error("resources without that access were changed")
	}
}
