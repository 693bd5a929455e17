package module_test

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

const expandRef = `
module: db
version: 3
place: {replicas: 3, spread: rack, minimum: 2, where: {role: storage}}
needs: {arch: [amd64, arm64], container_runtime: any, virtualised: false}
asks: {cpu_millis: 500, memory_mib: 1024, durable_mib: 10240, transient_mib: 100}
moves: surge
health: {port: 5432, path: /up, caught_up: /caught-up}
on_expunge: [{webhook: "https://example.net/gone"}, {event: db_lost}]
after: [time]
resources:
- directory: {path: "/srv/{{ placement.name }}"}
- file: {path: "/srv/{{ placement.name }}/peers", template: "{{ peers.addresses }} of {{ module.time.names }} on {{ hostname }}"}
- container: {name: "{{placement.name}}", image: "postgres:17", environment: {DISK: "{{ disk.id }}"}, restart_on: ["file:/srv/{{ placement.name }}/peers"]}
`

func TestParse(t *testing.T) {
	m, err := module.Parse("db.yaml", []byte(expandRef))
	if err != nil {
		t.Fatal(err)
	}
	if !m.Surges() || m.Movable() || m.Minimum() != 2 || m.AllowsTwoPerNode() || m.Requests.DurableMiB != 10240 || m.Needs["virtualised"][0] != "false" {
		t.Errorf("%+v", m)
	}
	text, _ := json.Marshal(m)
	again, err := module.Parse("again", text)
	if err != nil || !m.Equal(&again) {
		t.Errorf("round trip failed: %v\n%s", err, text)
	}
	again.Version++
	if m.Equal(&again) {
		t.Error("different versions compare equal")
	}
	if got, want := m.Names(), []string{"disk.id", "module.time.names", "peers.addresses", "placement.name"}; !slices.Equal(got, want) {
		t.Errorf("names %v, want %v", got, want)
	}
}

// Each error names the file, the module and the field.
func TestErrors(t *testing.T) {
	const rest = `,"resources":[{"package":{"name":"x"}}]}`
	for _, c := range []struct{ text, want string }{
		{``, `m: input must be an object with "resources"`},
		{`[]`, `m: input must be an object with "resources"`},
		{`{"module":"a","version":"x"}`, `m: version: must be an integer, not a string`},
		{`{"module":"a","replicas":1}`, `m: replicas: unknown field; did you mean "place.replicas"?`},
		{`{"module":"a","versoin":1}`, `m: versoin: unknown field; did you mean "version"?`},
		{`{"module":"a"`, `m:1: unexpected end of input`},
		{`{"module":"a","place":{"replicas":3,"replicas":1}}`, `m: place.replicas: appears more than once`},
		{"module: a\nplace: {replicas: 3, replicas: 1}", `m:2: place.replicas: appears more than once`},
		{"module: a\nplace: {Replicas: 3, replicas: 1}", `m:2: place.replicas: appears more than once`},
		{`{"module":"a"} {}`, `m:1: unexpected data after the closing brace`},
		{`{"module":"A","version":1,"place":{"replicas":1}` + rest, `m: module: invalid name "A": use at most 40 lowercase letters, digits and hyphens, starting with a letter`},
		{`{"module":"fleet","version":1,"place":{"replicas":1}` + rest, `m: module: "fleet" is reserved for template variables`},
		{`{"module":"a","place":{"replicas":1}` + rest, `m: version: invalid version 0: versions start at 1; omit it to get the next one`},
		{`{"module":"a","version":-1,"place":{"replicas":1}` + rest, `m: version: invalid version -1: versions start at 1; omit it to get the next one`},
		{`{"module":"a","version":9223372036854775807,"place":{"replicas":1}` + rest, `m: version: must be at most 1000000000000`},
		{`{"module":"a","version":1` + rest, `m: place: asks for no placements`},
		{`{"module":"a","version":1,"place":{"replicas":0}` + rest, `m: place: asks for no placements; set replicas to at least 1`},
		{`{"module":"a","version":1,"place":{"replicas":2,"each_node":true}` + rest, `m: place: must have exactly one of each_node, each_disk, replicas and pinned, but has 2`},
		{`{"module":"a","version":1,"place":{"replicas":-1}` + rest, `m: place.replicas: -1 must be from 1 to 100,000`},
		{`{"module":"a","version":1,"place":{"replicas":1},"resources":[{"file":{"path":"/x","source":"y"}}]}`, `m: resources[0] (file:/x): source and template_source work only in a directory with a module.yaml`},
		{`{"module":"a","version":1,"base":true,"place":{"replicas":1}` + rest, `m: base: a base module must use each_node`},
		{`{"module":"a","version":1,"place":{"each_node":true,"spread":"rack"}` + rest, `m: place.spread: only replicas can be spread`},
		{`{"module":"a","version":1,"place":{"replicas":2,"minimum":3},"moves":"surge"` + rest, `m: place.minimum: 3 is more than the 2 placements`},
		{`{"module":"a","version":1,"place":{"replicas":2,"minimum":-1}` + rest, `m: place.minimum: must not be negative`},
		{`{"module":"a","version":1,"place":{"replicas":2,"minimum":2}` + rest, `m: place.minimum: keeping all 2 available would block every move and update; lower the minimum or set moves: surge`},
		{`{"module":"a","version":1,"place":{"pinned":["x","x"]}` + rest, `m: place.pinned: "x" must be a node ID, listed once`},
		{`{"module":"a","version":1,"place":{"replicas":2,"where_disk":{"a":"b"}}` + rest, `m: place.where_disk: the module uses no disk`},
		{`{"module":"a","version":1,"place":{"each_disk":true},"asks":{"transient_mib":1}` + rest, `m: asks.transient_mib: an each_disk module cannot request a second disk`},
		{`{"module":"a","version":1,"place":{"replicas":2},"asks":{"cpu_millis":-1}` + rest, `m: asks.cpu_millis: -1 must be from 0 to 2^40`},
		{`{"module":"a","version":1,"place":{"replicas":2},"moves":"fly"` + rest, `m: moves: must be restart, surge or live, not "fly"`},
		{`{"module":"a","version":1,"place":{"each_node":true},"moves":"surge"` + rest, `m: moves: surge requires replicas or pinned; each_node and each_disk placements do not move`},
		{`{"module":"a","version":1,"place":{"replicas":2},"moves":"live"` + rest, `m: hand_over: leaving and arriving are required for moves: live`},
		{`{"module":"a","version":1,"place":{"replicas":2},"needs":{"colour":"red"}` + rest, `m: needs.colour: unknown profile field; valid fields are arch, container_runtime, firmware, graphical_session, kernel, os, os_version, package_manager, service_manager, virtualised, zfs`},
		{`{"module":"a","version":1,"place":{"replicas":2},"needs":{"arch":[]}` + rest, `m: needs.arch: must be a value, a list of values, or any`},
		{`{"module":"a","version":1,"place":{"replicas":2},"health":{"port":0}` + rest, `m: health.port: 0 must be from 1 to 65535`},
		{`{"module":"a","version":1,"place":{"replicas":2},"database":{}` + rest, `m: database.port: 0 must be from 1 to 65535`},
		{`{"module":"a","version":1,"place":{"replicas":2},"database":{"port":65536}` + rest, `m: database.port: 65536 must be from 1 to 65535`},
		{`{"module":"a","version":1,"place":{"each_disk":true},"database":{"port":5432}` + rest, `m: database: two disks on one node would share the port`},
		{`{"module":"a","version":1,"place":{"replicas":2},"ports":{"from":2,"to":1}` + rest, `m: ports: must be an ascending range of at most 1000 ports between 1 and 65535`},
		{`{"module":"a","version":1,"place":{"replicas":2},"ports":{"from":65000,"to":65536}` + rest, `m: ports: must be an ascending range`},
		{`{"module":"a","version":1,"place":{"replicas":2},"ports":{"from":1,"to":1001}` + rest, `m: ports: must be an ascending range`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"/x","template":"{{ placement.port }}"}}]}`, `m: resources[0] (file:/x): file.template: unknown variable "placement.port"; available:`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"container":{"name":"xx","image":"x","ports":[{"container":80}]}}]}`, `container.ports[0]: host and container must be from 1 to 65535`},
		{`{"module":"a","version":1,"place":{"each_disk":true},"health":{"port":80}` + rest, `m: place: two disks on one node would both use port 80/tcp; include {{ disk.id }} in its name, or declare ports`},
		{`{"module":"a","version":1,"place":{"each_disk":true},"ports":{"from":80,"to":80}` + rest, `m: place: two disks on one node would both use port 80; `},
		{`{"module":"a","version":1,"place":{"each_disk":true},"resources":[{"file":{"path":"/x","template":"{{ disk.id }}"}}]}`, `m: place: two disks on one node would both use file:/x; `},
		{`{"module":"a","version":1,"place":{"replicas":2},"health":{"port":1,"path":"x"}` + rest, `m: health.path: "x" must be a path that begins with /`},
		{`{"module":"a","version":1,"place":{"replicas":2},"on_expunge":[{}]` + rest, `m: on_expunge[0]: must have exactly one of webhook and event`},
		{`{"module":"a","version":1,"place":{"replicas":2},"on_expunge":[{"webhook":"rm -rf /"}]` + rest, `m: on_expunge[0]: "rm -rf /" is not an http or https URL`},
		{`{"module":"a","version":1,"place":{"replicas":2},"on_expunge":[{"webhook":"https://"}]` + rest, `m: on_expunge[0]: "https://" is not an http or https URL`},
		{`{"module":"a","version":1,"place":{"replicas":2},"on_expunge":[{"webhook":"https://a b/%zz"}]` + rest, `m: on_expunge[0]: "https://a b/%zz" is not an http or https URL`},
		{`{"module":"a","version":1,"place":{"replicas":2},"after":["a"]` + rest, `m: after: "a" must be the name of another module, listed once`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[]}`, `m: resources: must name at least one resource`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"action":{"name":"x","command":["true"]}}]}`, `m: resources[0] (action:x): modules cannot contain actions, because agents reject them from the control plane`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"/x","content":"at {{ placement.name }}"}}]}`, `m: resources[0] (file:/x): file.content: is written verbatim, including {{ placement.name }}; use template instead`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"etc"}}]}`, `m: resources[0] (file:etc): file.path: "etc" must begin with /`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"container":{"name":"xx","image":"x","command":["{{ hostname }}"]}}]}`, `{{ hostname }}: node facts can be used only in a file's template`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"/x","template":"{{ placement.colour }}"}}]}`, `m: resources[0] (file:/x): file.template: unknown variable "placement.colour"; available: disk.id, disk.identity, node.address,`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"/x","template":"{{ module.b.names }}"}}]}`, `unknown variable "module.b.names"`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"/x","template":"{{ colour }}"}}]}`, `m: resources[0] (file:/x): file.template: line 1: unknown variable "colour"`},
		{`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"/{{x","template":"x"}}]}`, `is not closed`},
	} {
		_, err := module.Parse("m", []byte(c.text))
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s:\n%v, want\n%s", c.text, err, c.want)
		}
	}
}

// An unknown variable hides no other error, and causes none in the fields whose variables are known.
func TestAllErrorsAtOnce(t *testing.T) {
	_, err := module.ParseDraft("m", []byte(`module: a
place: {replicas: 1}
resources:
- directory: {path: "/srv/{{ placement.name }}", owner: "{{ placement.user }}"}
- action: {name: x, command: ["true"]}
- container:
    name: "{{ placement.name }}"
    image: ""
    env: {A: b}
  after: ["directory:/srv/{{ placement.name }}"]
moves: fly
`))
	var got []string
	for _, e := range err.(*resource.DocumentError).Errors {
		got = append(got, e.Position("m")+" "+e.Field)
	}
	want := []string{"m:4 resources[0].directory.owner", "m:5 resources[1]", "m:8 resources[2].container.image", "m:9 resources[2].container.env", "m:11 moves"}
	if !slices.Equal(got, want) {
		t.Error(err)
	}
}

func TestLargestNumberIsRefusedAsAPort(t *testing.T) {
	for _, field := range []string{"health", "database", "overlay"} {
		text := "{module: a, place: {each_disk: true}, " + field + ": {port: 9223372036854775807}}"
		if _, err := module.ParseDraft("m", []byte(text)); err == nil || !strings.Contains(err.Error(), field+".port") {
			t.Errorf("%s: got the error %v, want one for its port", field, err)
		}
	}
}

func TestFirstUnmet(t *testing.T) {
	profile := func(name string) string { return map[string]string{"arch": "amd64", "zfs": "openzfs"}[name] }
	for _, c := range []struct {
		needs module.Needs
		want  string
	}{
		{nil, ""},
		{module.Needs{"arch": {"amd64"}}, ""},
		{module.Needs{"arch": {"arm64", "amd64"}, "zfs": {module.Any}}, ""},
		{module.Needs{"arch": {"arm64", "riscv64"}}, "arch arm64 or riscv64"},
		{module.Needs{"arch": {"amd64"}, "container_runtime": {module.Any}}, "container_runtime any"},
	} {
		if got := c.needs.FirstUnmet(profile); got != c.want {
			t.Errorf("%v lacks %q, want %q", c.needs, got, c.want)
		}
	}
}

// A module's resources determine whether two placements fit on one node.
func TestAllowsTwoPerNode(t *testing.T) {
	for _, c := range []struct {
		resources string
		want      bool
	}{
		{`{"package":{"name":"x"}}`, false},
		{`{"service":{"name":"x"}}`, false},
		{`{"file":{"path":"/x","template":"{{ placement.id }}"}}`, false},
		{`{"file":{"path":"/x-{{ placement.id }}"}}`, true},
		{`{"package":{"name":"x"}},{"container":{"name":"{{ placement.name }}","image":"x"}}`, true},
		{`{"container":{"name":"{{ placement.name }}","image":"x","ports":[{"host":80,"container":80}]}}`, false},
		{`{"file":{"path":"/x-{{ placement.number }}","content":"x"}}`, true},
		{`{"file":{"path":"/x-{{ placement.number }}"}}],"health":{"port":80`, false},
		{`{"container":{"name":"{{ placement.name }}","image":"x","ports":[{"container":80}]}}],"ports":{"from":8000,"to":8001`, true},
		{`{"file":{"path":"/x-{{ placement.number }}","template":"{{ placement.port }}"}}],"health":{},"ports":{"from":8000,"to":8001`, true},
		{`{"file":{"path":"/x-{{ placement.number }}"}}],"ports":{"from":8000,"to":8000`, false},
	} {
		end := `]}`
		if strings.Contains(c.resources, `],"`) {
			end = `}}`
		}
		m, err := module.Parse("m", []byte(`{"module":"m","version":1,"place":{"replicas":2},"resources":[`+c.resources+end))
		if err != nil || m.AllowsTwoPerNode() != c.want {
			t.Errorf("%s: twice %v %v, want %v", c.resources, m.AllowsTwoPerNode(), err, c.want)
		}
	}
}

// Fill substitutes dotted variables, leaves the others for the agent, and does not
// modify the module.
func TestFill(t *testing.T) {
	m, err := module.Parse("m", []byte(expandRef))
	if err != nil {
		t.Fatal(err)
	}
	before, _ := json.Marshal(m)
	filled, err := module.Fill(m.Resources, func(name string) (string, bool) { return "<" + name + ">", true })
	if err != nil {
		t.Fatal(err)
	}
	if got, want := filled[1].File.Template, "<peers.addresses> of <module.time.names> on {{ hostname }}"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
	if got, want := filled[2].Container.RestartOn[0], resource.Ref("file:/srv/<placement.name>/peers"); got != want {
		t.Errorf("%q, want %q", got, want)
	}
	if after, _ := json.Marshal(m); string(before) != string(after) {
		t.Errorf("the module changed: %s", after)
	}
}

// A machine cannot obtain a secret by putting template syntax in its hostname.
func TestValuesAreNotTemplates(t *testing.T) {
	for _, name := range []string{"{{secret_other}}", "{{", "{secret_other}}{", `"}}{{ secret_other }}`} {
		file := resource.Resource{File: &resource.File{Path: "/a", Template: "{{ node.hostname }}{{ node.hostname }}{{ os }}"}}
		filled, err := module.Fill([]resource.Resource{file}, func(string) (string, bool) { return name, true })
		if err != nil {
			t.Fatal(err)
		}
		d := resource.Declaration{Resources: filled}
		if text, err := filled[0].File.Text(map[string]string{"os": "x"}); text != name+name+"x" || err != nil || len(d.Secrets()) > 0 {
			t.Errorf("%s rendered as %q with secrets %v: %v", name, text, d.Secrets(), err)
		}
	}
}

// A templated unit name gets its .service suffix.
func TestFillUnits(t *testing.T) {
	m, err := module.Parse("m", []byte(`{"module":"m","version":1,"place":{"replicas":2},"resources":[{"service":{"name":"{{ placement.name }}"}},
 {"container":{"name":"cache","image":"x","restart_on":["service:{{ placement.name }}"]},"after":["service:{{ placement.name }}"]}]}`))
	if err != nil {
		t.Fatal(err)
	}
	value := func(string) (string, bool) { return "m-1", true }
	filled, err := module.Fill(m.Resources, value)
	if err != nil {
		t.Fatal(err)
	}
	ref, err := module.FillRef(&m.Resources[0], value)
	if err != nil {
		t.Fatal(err)
	}
	const want = resource.Ref("service:m-1.service")
	for _, got := range []resource.Ref{ref, filled[0].Ref(), filled[1].After[0], filled[1].Container.RestartOn[0]} {
		if got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(expandRef))
	f.Add([]byte(`{"module":"a","version":1,"place":{"replicas":2},"resources":[{"file":{"path":"/{{ node.id }}","template":"{{ \"{{\" }}"}}]}`))
	f.Add([]byte("{"))
	source := regexp.MustCompile(`^fuzz(:\d+)?: `) // a syntax error also gives the line
	f.Fuzz(func(t *testing.T, text []byte) {
		m, err := module.Parse("fuzz", text)
		if err != nil {
			if !source.MatchString(err.Error()) {
				t.Errorf("error does not name the source: %v", err)
			}
			return
		}
		b, err := json.Marshal(m)
		if err != nil {
			t.Fatal(err)
		}
		again, err := module.Parse("again", b)
		if err != nil || !m.Equal(&again) {
			t.Errorf("round trip failed: %v\n%s", err, b)
		}
		m.AllowsTwoPerNode()
	})
}

func TestFillUser(t *testing.T) {
	user := &resource.User{Name: "{{ values.a }}", Groups: []string{"{{ values.a }}"}, SSHKeys: []string{}}
	filled, err := module.Fill([]resource.Resource{{User: user}}, func(string) (string, bool) { return "x", true })
	if err != nil {
		t.Fatal(err)
	}
	if got := filled[0].User; got.Name != "x" || got.Groups[0] != "x" || got.SSHKeys == nil || user.Groups[0] == "x" {
		t.Errorf("filled %+v from %+v", got, user)
	}
}

func TestOnDrain(t *testing.T) {
	for _, c := range []struct {
		fields, problem string
		keeps           bool
	}{
		{fields: "place: {each_node: true}", keeps: true},
		{fields: "place: {each_node: true}\non_drain: keep", keeps: true},
		{fields: "place: {each_node: true}\non_drain: stop"},
		{fields: "place: {each_disk: true}"},
		{fields: "place: {each_node: true}\non_drain: pause", problem: "must be keep or stop"},
		{fields: "place: {replicas: 1}\non_drain: keep", problem: "requires each_node"},
		{fields: "place: {each_node: true}\nbase: true\non_drain: stop", problem: "keeps running"},
	} {
		m, err := module.ParseDraft("test", []byte("module: m\nresources: [{service: {name: a}}]\n"+c.fields))
		if (err == nil) != (c.problem == "") || err != nil && !strings.Contains(err.Error(), c.problem) || m.RunsWhileDrained() != c.keeps {
			t.Errorf("%s: keeps running: %v, error: %v", c.fields, m.RunsWhileDrained(), err)
		}
	}
}
