package blueprint

import (
	"reflect"
	"testing"

	"muster.internal/api/resource"
)

func TestRevokedLogins(t *testing.T) {
	const stolen, kept = "ssh-ed25519 AAAAstolen00", "ssh-ed25519 AAAAkept0000"
	user := func(u resource.User, after ...resource.Ref) resource.Resource {
		return resource.Resource{User: &u, After: after}
	}
	before := Accounts{Values: map[string]string{"key": stolen}, Resources: []resource.Resource{
		user(resource.User{Name: "bob"}),
		user(resource.User{Name: "postgres", System: true}),
		user(resource.User{Name: "ada", Groups: []string{"sudo", "adm"}, SSHKeys: []string{"{{ values.key }}", kept + " old"}}, "user:bob"),
	}}
	after := Accounts{Resources: []resource.Resource{
		{User: &resource.User{Name: "bob"}, Absent: true},
		user(resource.User{Name: "ada", Groups: []string{"adm"}, SSHKeys: []string{`from="10.0.0.1" ` + kept + " new"}}),
	}}
	revoked := before.RevokedBy(after)
	if want := []Login{{Account: "bob"}, {Account: "ada", Group: "sudo"}, {Account: "ada", Key: after.keyOf(stolen)}}; !reflect.DeepEqual(revoked, want) {
		t.Fatalf("revoked %v, want %v", revoked, want)
	}
	got, changed := before.Without(revoked)
	if ada := got[len(got)-1]; !changed || len(got) != 2 || len(ada.After) != 0 ||
		!reflect.DeepEqual(*ada.User, resource.User{Name: "ada", Groups: []string{"adm"}, SSHKeys: []string{kept + " old"}}) {
		t.Errorf("kept %+v, with %+v", got, ada.User)
	}
	if again := before.RevokedBy(after); !reflect.DeepEqual(again, revoked) {
		t.Errorf("Without modified its input: %v", again)
	}
	if _, changed := after.Without(revoked); changed {
		t.Error("resources without the logins were changed")
	}
}
