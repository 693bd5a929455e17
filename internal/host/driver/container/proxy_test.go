package container

import (
	"encoding/base64"
	"strings"
	"testing"

	"muster.internal/internal/host/proxy"
)

func TestPodmanPullsThroughProxy(t *testing.T) {
	t.Setenv("HTTPS_PROXY", "http://u:hunter2@proxy.example:3128")
	via, err := proxy.Load()
	if err != nil {
		t.Fatal(err)
	}
	auth := base64.URLEncoding.EncodeToString([]byte(`{"username":"a","password":"b"}`))
	podman := []string{"sh", "-c", `echo "$https_proxy $4"; cat "${3#--authfile=}"; exit 1`, "podman"}
	err = pullWithPodman(t.Context(), podman, "nginx:1", auth, via)
	for _, want := range []string{"http://u:xxxxx@proxy.example:3128 docker.io/library/nginx:1", `"docker.io":{"auth":"YTpi"`} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("podman's output is %v; want %s", err, want)
		}
	}
}
