package resource

import (
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
)

const fullDeclaration = `{"generation":7,"confirm":"2m","values":{"peer":"10.0.0.2"},"resources":[
 {"directory":{"path":"/etc/app","mode":"0750","group":"adm"}},
 {"file":{"path":"/etc/app/app.conf","template":"peer = {{ peer }}\nhost = {{hostname}}\n","mode":"0600"},"adopt":true},
 {"package":{"name":"chrony","version":"4.3-2+deb12u1"}},
 {"service":{"name":"chrony","restart_on":["file:/etc/app/app.conf"]},"after":["package:chrony"]},
 {"container":{"name":"web","image":"nginx:1.27","command":["nginx","-g","daemon off;"],"environment":{"A":"1"},
  "mounts":[{"source":"/etc/app","target":"/app","read_only":true}],"ports":[{"host":8080,"container":80}]},"after":["service:chrony"]},
 {"action":{"name":"migrate","command":["/bin/true"],"unless":["/bin/false"],"timeout":"10s"}},
 {"disk":{"id":"00112233-4455-4677-8899-aabbccddeeff","identity":"wwn naa.5000","path":"/srv/disk","filesystem":"xfs"}},
 {"pool_member":{"identity":"wwn naa.5002","instead_of":"wwn naa.5001"}},
 {"former_member":{"identity":"wwn naa.5001"},"after":["pool_member:wwn naa.5002"]}],
 "checks":[{"id":"p1","port":8080,"path":"/up","caught_up":"/caught-up"}]}`

func TestParse(t *testing.T) {
	d, err := Parse("node.json", []byte(fullDeclaration))
	if err != nil {
		t.Fatal(err)
	}
	var refs []Ref
	for _, r := range d.Resources {
		refs = append(refs, r.Ref())
	}
	want := []Ref{"directory:/etc/app", "file:/etc/app/app.conf", "package:chrony", "service:chrony.service", "container:web", "action:migrate", "disk:/srv/disk", "pool_member:wwn naa.5002", "former_member:wwn naa.5001"}
	if diff := cmp.Diff(want, refs); diff != "" {
		t.Error(diff)
	}
	if got := d.Resources[4].After; got[0] != "service:chrony.service" {
		t.Errorf("service reference was not expanded: %v", got)
	}
	if d.ConfirmTimeout().Seconds() != 120 || d.Resources[5].Action.TimeoutDuration().Seconds() != 10 {
		t.Error("wrong confirm or action timeout")
	}
	if got := d.LocalOnly(); len(got) != 1 || got[0] != "action:migrate" {
		t.Errorf("LocalOnly = %v", got)
	}
}

// YAML and JSON give the same declaration.
func TestParseYAML(t *testing.T) {
	y := `
generation: 7
confirm: 2m
values: {peer: 10.0.0.2}
resources:
- directory: {path: /etc/app, mode: "0750", group: adm}
- file:
    path: /etc/app/app.conf
    template: |
      peer = {{ peer }}
      host = {{hostname}}
    mode: "0600"
  adopt: true
- package: {name: chrony, version: 4.3-2+deb12u1}
- service: {name: chrony, restart_on: ["file:/etc/app/app.conf"]}
  after: ["package:chrony"]
- container:
    name: web
    image: nginx:1.27
    command: [nginx, -g, daemon off;]
    environment: {A: "1"}
    mounts: [{source: /etc/app, target: /app, read_only: true}]
    ports: [{host: 8080, container: 80}]
  after: ["service:chrony"]
- action: {name: migrate, command: [/bin/true], unless: [/bin/false], timeout: 10s}
- disk: {id: 00112233-4455-4677-8899-aabbccddeeff, identity: wwn naa.5000, path: /srv/disk, filesystem: xfs}
- pool_member: {identity: wwn naa.5002, instead_of: wwn naa.5001}
- former_member: {identity: wwn naa.5001}
  after: ["pool_member:wwn naa.5002"]
checks: [{id: p1, port: 8080, path: /up, caught_up: /caught-up}]
`
	a, err := Parse("node.yaml", []byte(y))
	if err != nil {
		t.Fatal(err)
	}
	b, err := Parse("node.json", []byte(fullDeclaration))
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(b, a); diff != "" {
		t.Error(diff)
	}
}

// Every error names the source, the resource and the field.
func TestParseErrors(t *testing.T) {
	file := func(fields string) string { return `{"resources":[{"file":{` + fields + `}}]}` }
	disk := func(field string) string { // field replaces the valid one of its name
		name, _, _ := strings.Cut(field, ":")
		valid := `{"resources":[{"disk":{"id":"00112233-4455-4677-8899-aabbccddeeff","identity":"wwn 1","path":"/a","filesystem":"xfs"}}]}`
		return regexp.MustCompile(name+`:"[^"]*"`).ReplaceAllLiteralString(valid, field)
	}
	for _, c := range []struct{ text, want string }{
		{``, `d: input is empty; to declare no resources, use {"resources":[]}`},
		{`[]`, `d: input must be an object with "resources"`},
		{`{}`, `d: resources: is required; to declare none, use "resources":[]`},
		{"{\"resources\":[\n{\"file\":{\"path\":\"/a\",,}}]}", `d:2: invalid character ',' looking for beginning of object key string`},
		{"{\"resources\":[\n", `d:2: unexpected end of input`},
		{`{"resources":[]} x`, `d:1: unexpected data after the closing brace`},
		{`{"resources":[],"resources":[]}`, `d: resources: appears more than once`},
		{file(`"path":"/a","mode":"0600","mode":"0666"`), `d: resources[0] (file:/a): file.mode: appears more than once`},
		{file(`"mode":"0600","Mode":"0666","path":"/a"`), `d: resources[0] (file:/a): file.Mode: appears more than once`},
		{"resources:\n- file: {path: /a, Mode: '0600', mode: '0666'}", `d:2: resources[0].file.mode: appears more than once`},
		{"{resources: [{file: {path: /a, path: /b}}]}", `d:1: resources[0].file.path: appears more than once`},
		{"values: {1: a}", `d: values: must be an object with string keys`},
		{`{"resource":[]}`, `d: resource: unknown field; did you mean "resources"?`},
		{`{"colour":1,"resources":[]}`, `d: colour: unknown field; valid fields are checks, confirm, generation, resources, values`},
		{`{"resources":{}}`, `d: resources: must be a list`},
		{file(`"path":"/a","template":"{{ grant_app_password }}"`), `d: resources[0] (file:/a): file.secret: the template uses a database credential (grant); set "secret": true`},
		{file(`"path":"/a","template":"{{ secret_key }}"`), `d: resources[0] (file:/a): file.secret: the template uses a secret; set "secret": true`},
		{file(`"path":"/a","template":"{{ grant_app_salt }}","secret":true`), `d: resources[0] (file:/a): file.template: line 1: unknown variable "grant_app_salt"; available: address, arch, firmware, hostname, kernel, node_id, os, os_codename, os_version, server_uuid`},
		{`{"resources":[{}]}`, `d: resources[0]: must have exactly one of file, directory, symlink, archive, package, user, group, service, container, vm, network, action and disk, but has 0`},
		{`{"resources":[{"file":{"path":"/a"},"directory":{"path":"/b"}}]}`, `d: resources[0] (file:/a): must have exactly one of file, directory, symlink, archive, package, user, group, service, container, vm, network, action and disk, but has 2`},
		{`{"resources":[{"fiel":{}}]}`, `d: resources[0].fiel: unknown field; did you mean "file"?`},
		{file(`"path":"/a","mode":644`), `d: resources[0] (file:/a): file.mode: must be a quoted string, not a number`},
		{file(`"path":"/a","mode":"0888"`), `d: resources[0] (file:/a): file.mode: invalid mode "0888"; use octal, such as "0644"`},
		{file(`"path":"/a","mode":"rw"`), `d: resources[0] (file:/a): file.mode: invalid mode "rw"; use octal, such as "0644"`},
		{file(`"path":""`), `d: resources[0].file.path: is required`},
		{file(`"path":"etc/a"`), `d: resources[0] (file:etc/a): file.path: "etc/a" must begin with /`},
		{file(`"path":"/etc/../a"`), `d: resources[0] (file:/etc/../a): file.path: "/etc/../a" must be a clean path, without ., .. or a trailing slash`},
		{file(`"path":"/proc/sys/kernel"`), `d: resources[0] (file:/proc/sys/kernel): file.path: paths in /proc cannot be declared`},
		{file(`"path":"/var/lib/muster-host/x"`), `d: resources[0] (file:/var/lib/muster-host/x): file.path: paths in /var/lib/muster-host cannot be declared`},
		{file(`"path":"/a","owner":"a:b"`), `d: resources[0] (file:/a): file.owner: "a:b" is not a valid user or group name or ID`},
		{file(`"path":"/a","content":"x","template":"y"`), `d: resources[0] (file:/a): file.template: content and template are mutually exclusive`},
		{file(`"path":"/a","content":"x","source":"y"`), `d: resources[0] (file:/a): file.source: content and source are mutually exclusive`},
		{file(`"path":"/a","source":"/etc/shadow"`), `d: resources[0] (file:/a): file.source: "/etc/shadow" must be a clean relative path below the declaration's directory`},
		{file(`"path":"/a","source":"../b"`), `d: resources[0] (file:/a): file.source: "../b" must be a clean relative path below the declaration's directory`},
		{file(`"path":"/a","source":"b/../c"`), `d: resources[0] (file:/a): file.source: "b/../c" must be a clean relative path below the declaration's directory`},
		{file(`"path":"/a","template":"x\n{{ hostnam }}"`), `d: resources[0] (file:/a): file.template: line 2: unknown variable "hostnam"; available: address, arch, firmware, hostname, kernel, node_id, os, os_codename, os_version, server_uuid`},
		{file(`"path":"/a","template":"{{ hostname"`), `d: resources[0] (file:/a): file.template: line 1: {{ is not closed`},
		{`{"resources":[{"file":{"path":"/a"}},{"file":{"path":"/a"}}]}`, `d: resources[1] (file:/a): file.path: resources[0] already declares file:/a`},
		{`{"resources":[{"file":{"path":"/a"}},{"directory":{"path":"/a"}}]}`, `d: resources[1] (directory:/a): directory.path: resources[0] already uses this path`},
		{`{"resources":[{"file":{"path":"/a"}},{"file":{"path":"/a/b"}}]}`, `d: resources[1] (file:/a/b): file.path: is below /a, which resources[0] declares as a file`},
		{`{"resources":[{"package":{"name":"a b"}}]}`, `d: resources[0] (package:a b): package.name: "a b" is not a valid name for a package`},
		{`{"resources":[{"package":{"name":"-y"}}]}`, `d: resources[0] (package:-y): package.name: "-y" is not a valid name for a package`},
		{`{"resources":[{"package":{"name":"a","replaces":["a"]}}]}`, `d: resources[0] (package:a): package.replaces: a package cannot replace itself`},
		{`{"resources":[{"package":{"name":"a","version":"--force"}}]}`, `d: resources[0] (package:a): package.version: invalid version "--force"; write an exact one such as 1.0-2, a minimum such as ">=1.0-2", or none`},
		{`{"resources":[{"service":{"name":"a/b"}}]}`, `d: resources[0] (service:a/b.service): service.name: "a/b.service" is not a valid name for a unit`},
		{`{"resources":[{"service":{"name":"a","running":"yes"}}]}`, `d: resources[0] (service:a): service.running: must be true or false, not a string`},
		{`{"resources":[{"service":{"name":"a","restart_on":["file:/a"]}}]}`, `d: resources[0] (service:a.service): service.restart_on: file:/a is not in this declaration`},
		{`{"resources":[{"service":{"name":"a"},"after":["/a"]}]}`, `d: resources[0] (service:a.service): after: invalid resource reference "/a"; use KIND:NAME, such as file:/etc/motd`},
		{`{"resources":[{"container":{"name":"aa","image":""}}]}`, `d: resources[0] (container:aa): container.image: invalid image name ""`},
		{`{"resources":[{"container":{"name":"aa","image":"i","ports":[{"host":0,"container":80}]}}]}`, `d: resources[0] (container:aa): container.ports[0]: host and container must be from 1 to 65535`},
		{`{"resources":[{"container":{"name":"aa","image":"i","restart":"sometimes"}}]}`, `d: resources[0] (container:aa): container.restart: must be one of no, on-failure, always, unless-stopped, not "sometimes"`},
		{`{"resources":[{"container":{"name":"aa","image":"i","mounts":[{"source":"srv/data","target":"/d"}]}}]}`, `d: resources[0] (container:aa): container.mounts[0].source: "srv/data" must be a clean absolute path or the name of a volume`},
		{`{"resources":[{"action":{"name":"a","command":"ls"}}]}`, `d: resources[0] (action:a): action.command: must be a list, not a string`},
		{`{"resources":[{"action":{"name":"a","command":[]}}]}`, `d: resources[0] (action:a): action.command: must be a program and its arguments, as a list`},
		{`{"resources":[{"action":{"name":"a","command":["x"],"timeout":"2"}}]}`, `d: resources[0] (action:a): action.timeout: "2" must be a duration such as "2m", from 1s to 24h0m0s`},
		{`{"resources":[{"action":{"name":"a","command":["x"]},"adopt":true}]}`, `d: resources[0] (action:a): adopt: actions cannot be adopted`},
		{disk(`"id":"x"`), `d: resources[0] (disk:/a): disk.id: "x" must be a lowercase UUID`},
		{disk(`"identity":"/dev/sda"`), `d: resources[0] (disk:/a): disk.identity: "/dev/sda" must be "wwn …" or "serial …", as shown by muster machine inventory`},
		{disk(`"path":"/dev/x"`), `d: resources[0] (disk:/dev/x): disk.path: paths in /dev cannot be declared`},
		{disk(`"filesystem":"zfs"`), `d: resources[0] (disk:/a): disk.filesystem: must be one of xfs, ext4, btrfs, bluestore, not "zfs"`},
		{`{"resources":[{"former_member":{"identity":"sda"}}]}`, `d: resources[0] (former_member:sda): former_member.identity: "sda" must be "wwn …" or "serial …", as shown by muster machine inventory`},
		{`{"resources":[{"pool_member":{"identity":"wwn 1"}}]}`, `d: resources[0] (pool_member:wwn 1): pool_member.instead_of: "" must be "wwn …" or "serial …", as shown by muster machine inventory`},
		{`{"resources":[{"former_member":{"identity":"wwn 1"},"adopt":true}]}`, `d: resources[0] (former_member:wwn 1): adopt: pool members cannot be adopted; the agent already manages them`},
		{strings.Replace(disk(`"path":"/b"`), `}}]`, `},"adopt":true}]`, 1), `d: resources[0] (disk:/b): adopt: disks cannot be adopted; a disk is recognized by its file system ID`},
		{strings.Replace(disk(`"path":"/b"`), `]`, `,{"directory":{"path":"/b"}}]`, 1), `d: resources[1] (directory:/b): directory.path: resources[0] already uses this path`},
		{`{"resources":[],"checks":[{"id":"","port":1}]}`, `d: checks[0].id: must be a placement ID of at most 64 bytes`},
		{`{"resources":[],"checks":[{"id":"a","port":1},{"id":"a","port":1}]}`, `d: checks[1].id: is a duplicate`},
		{`{"resources":[],"checks":[{"id":"a","port":0}]}`, `d: checks[0].port: 0 must be from 1 to 65535`},
		{`{"resources":[],"checks":[{"id":"a","port":1,"caught_up":"x y"}]}`, `d: checks[0].caught_up: "x y" must be a path that begins with /`},
		{`{"resources":[],"checks":[{"id":"a","port":1,"prot":2}]}`, `d: checks[0].prot: unknown field; did you mean "port"?`},
		{`{"confirm":"2h","resources":[]}`, `d: confirm: "2h" must be a duration such as "2m", from 1s to 1h0m0s`},
		{`{"values":{"os":"x"},"resources":[]}`, `d: values.os: invalid name "os": use lowercase letters, digits, dots and underscores, and not the name of a fact`},
		{"resources:\n- file: {path: /a, mode: 0644}\n", `d:2: resources[0].file.mode: must be a quoted string, not a number`},
	} {
		_, err := Parse("d", []byte(c.text))
		if err == nil {
			t.Errorf("%s\nwas accepted", c.text)
		} else if err.Error() != c.want {
			t.Errorf("%s\n got: %v\nwant: %s", c.text, err, c.want)
		}
	}
}

// All errors are reported at once.
func TestParseReportsAllErrors(t *testing.T) {
	_, err := Parse("d", []byte(`{"resources":[{"file":{"path":"a"}},{"file":{"path":"/b","mode":"9"}},{"package":{"name":""}}]}`))
	if n := len(strings.Split(err.Error(), "\n")); n != 3 {
		t.Errorf("%d lines, not 3: %v", n, err)
	}
}

func TestParseTooLarge(t *testing.T) {
	if _, err := Parse("d", make([]byte, MaxBytes+1)); err == nil || !strings.Contains(err.Error(), "larger than 32 MiB") {
		t.Error(err)
	}
	many := `{"resources":[` + strings.Repeat(`{"package":{"name":"a"}},`, MaxResources) + `{"package":{"name":"a"}}]}`
	if _, err := Parse("d", []byte(many)); err == nil || !strings.Contains(err.Error(), "more than 20000") {
		t.Error(err)
	}
}

// An accepted declaration has unique names and only backward references, has a desired
// state for each resource, and survives a round trip.
func FuzzParse(f *testing.F) {
	f.Add([]byte(fullDeclaration))
	f.Add([]byte(`{"resources":[]}`))
	f.Add([]byte("resources:\n- file: {path: /a, content: x}\n"))
	f.Add([]byte(`{"resources":[{"service":{"name":"a"},"after":["package:b"]}]}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		d, err := Parse("d", text)
		if err != nil {
			if len(d.Resources) != 0 {
				t.Error("got both an error and resources")
			}
			return
		}
		names := map[string]string{}
		for _, n := range factNames {
			names[n] = n
		}
		for n, v := range d.Values {
			names[n] = v
		}
		seen := map[Ref]bool{}
		for i := range d.Resources {
			r := &d.Resources[i]
			if seen[r.Ref()] {
				t.Errorf("%s is a duplicate", r.Ref())
			}
			for _, ref := range append(r.After, r.RestartOn()...) {
				if !seen[ref] {
					t.Errorf("%s refers to %s, which is not before it", r.Ref(), ref)
				}
			}
			seen[r.Ref()] = true
			if w, err := r.DesiredState(names); err != nil || len(w) == 0 {
				t.Errorf("%s wants %v, %v", r.Ref(), w, err)
			}
		}
		again, err := Parse("again", mustJSON(t, d))
		if err != nil {
			t.Fatalf("round trip failed: %v", err)
		}
		if diff := cmp.Diff(d, again, cmpopts.EquateEmpty()); diff != "" {
			t.Error(diff)
		}
	})
}
