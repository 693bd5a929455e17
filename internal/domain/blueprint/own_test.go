package blueprint_test

import (
	"fmt"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
)

func TestMergeOwnDeclaration(t *testing.T) {
	parse := func(text string) resource.Declaration {
		d, err := resource.Parse("test", []byte(text))
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	share := parse(`
confirm: 2m
resources:
  - package: {name: nginx}
  - file: {path: /srv/web/conf, content: x}
  - container: {name: web, image: "web:1", ports: [{host: 80, container: 80}]}`)
	const modules = "package:nginx file:/srv/web/conf container:web"
	for _, c := range []struct {
		own      string
		conflict resource.Ref
		want     string
	}{
		{`values: {a: b}`, "", "2m " + modules},
		{"confirm: 90s\nresources: [{file: {path: /a}}]", "", "2m " + modules + " file:/a"},
		{"confirm: 5m\nresources: [{package: {name: nginx}}]", "", "5m " + modules},
		{`resources: [{directory: {path: /srv}}]`, "", "2m package:nginx directory:/srv file:/srv/web/conf container:web"},
		{`resources: [{file: {path: /srv/web/conf, content: y}}, {file: {path: /a}}]`, "file:/srv/web/conf", "2m " + modules + " file:/a"},
		{`resources: [{directory: {path: /srv/web/conf}}]`, "file:/srv/web/conf", "2m " + modules},
		{`resources: [{file: {path: /srv/web/conf/x}}]`, "file:/srv/web/conf", "2m " + modules},
		{`resources: [{file: {path: /srv}}, {service: {name: s, restart_on: ["file:/srv"]}}]`, "file:/srv/web/conf", "2m " + modules},
		{`resources: [{container: {name: mine, image: "a:1", ports: [{host: 80, container: 8080}]}}]`, "container:web", "2m " + modules},
	} {
		own := parse(c.own)
		var conflict resource.Ref
		if found := blueprint.FindConflict(own.Resources, "web", share.Resources); found != nil {
			conflict = found.Theirs
		}
		d := blueprint.Merge(share, own, 1)
		got := d.Confirm
		for _, r := range d.Resources {
			got += fmt.Sprint(" ", r.Ref())
		}
		if err := d.ValidateForDelivery(); err != nil || got != c.want || conflict != c.conflict {
			t.Errorf("%s:\nmerged %q (%v) with conflict %q\nwant %q with conflict %q", c.own, got, err, conflict, c.want, c.conflict)
		}
	}
}

// A node gets only its own value of a secret, and cannot be given another through its values.
func TestNodeSecret(t *testing.T) {
	share := resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/key", Secret: true, Template: "{{ node_secret_key }}"}}}}
	if all, shared := share.Secrets(), share.SharedSecrets(); len(all) != 1 || len(shared) != 0 {
		t.Errorf("it uses the secrets %v, and shares %v", all, shared)
	}
	own := resource.Declaration{Values: map[string]string{"node_secret_key": "its own"}}
	d := blueprint.Merge(share, own, 1).WithSecrets("what do ya want for nothing?", map[resource.SecretVersion]resource.SecretContent{{Name: "key"}: {Version: 1, Text: "Jefe"}})
	const want = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843" // RFC 4231, test case 2
	if got, err := d.Resources[0].File.Text(d.Values); err != nil || got != want || d.ValidateForDelivery() != nil {
		t.Errorf("the file contains %q (%v), want %q", got, err, want)
	}
	if _, leaked := d.Values["secret_key"]; leaked {
		t.Error("the node receives the secret itself")
	}
}

func TestOwnValueDoesNotShadowSecret(t *testing.T) {
	declare := func(path string) resource.Declaration {
		return resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: path, Secret: true, Template: "{{ secret_key }}"}}}}
	}
	own := declare("/own")
	own.Values = map[string]string{"secret_key": "the node's"}
	d := blueprint.Merge(declare("/module"), own, 1).WithSecrets("node", map[resource.SecretVersion]resource.SecretContent{{Name: "key"}: {Version: 1, Text: "the fleet's"}})
	if err := d.ValidateForDelivery(); err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"the fleet's", "the node's"} {
		if got, err := d.Resources[i].File.Text(d.Values); err != nil || got != want {
			t.Errorf("%s contains %q (%v), want %q", d.Resources[i].Ref(), got, err, want)
		}
	}
	if own.Resources[0].File.Template != "{{ secret_key }}" || len(own.Values) != 1 {
		t.Errorf("the own declaration was modified: %+v", own)
	}
}
