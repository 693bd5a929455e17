package console_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/sim/dev"
)

func TestImportMappingAndInventoryWarnings(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 199, dev.Config{Machines: 1})
	v := f.signIn(f.URL(), "alice", api.Admin)
	const path, uuid = "/actions/machine-import", "4c4c4544-0000-4000-8000-000000000077"
	if r := v.post(path, v.get(path).form("rows", "Name;S/N;Rack\r\napp1.example.org;ODD1;Rack 12", "map", "S/N=serial\r\n")); !r.succeeded() {
		t.Fatalf("the import failed: %s", textOf(r.root))
	}
	_, err := client.NewWithTransport(f.URL(), "", f.transport).Register(t.Context(),
		api.RegisterRequest{ServerUUID: uuid, Sysinfo: []byte(`{"UUID":"` + uuid + `","Serial Number":"ODD1","MiB of Memory":-1}`)})
	check(t, err)
	text := textOf(v.get("/machines/" + uuid).root)
	for _, want := range []string{"Rack-12", `sysinfo.MiB of Memory: "-1" is not a plausible value`} {
		if !strings.Contains(text, want) {
			t.Errorf("the machine's page lacks %q:\n%s", want, text)
		}
	}
}
