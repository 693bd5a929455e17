package container

import (
	"io"
	"net"
	"net/http"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"muster.internal/api"
)

func TestForeignContainers(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "engine")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	answer := `[{"Names":["/theirs"]},{"Names":["/ours"],"Labels":{"internal.muster.declared":"x"}},{"Names":["/adopted"]},{"Names":[]}]`
	srv := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, "/containers/json") { // otherwise the client's ping
			io.WriteString(w, answer)
		}
	})}
	go srv.Serve(l)
	t.Cleanup(func() { srv.Close() })
	ours := func(name string) bool { return name == "adopted" }
	got, complete := foreignContainers([]string{"/no/such/socket", socket}, ours)
	if want := []api.ForeignName{{Kind: "container", Name: "theirs"}}; !complete || !reflect.DeepEqual(got, want) {
		t.Errorf("%v %+v", complete, got)
	}
	answer = "not JSON"
	if got, complete := foreignContainers([]string{socket}, ours); complete || got != nil {
		t.Errorf("invalid runtime response: %v %+v", complete, got)
	}
	if got, complete := foreignContainers(nil, ours); !complete || got != nil {
		t.Errorf("no runtime: %v %+v", complete, got)
	}
}
