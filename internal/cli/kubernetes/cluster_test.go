package kubernetes

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/google/go-cmp/cmp"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
)

// The patch carries the resource version, so that a concurrent change causes a
// conflict. A null deletes the annotation.
func TestCordon(t *testing.T) {
	var got, want any
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b, _ := io.ReadAll(r.Body)
		json.Unmarshal(b, &got)
		if r.Method != http.MethodPatch || r.URL.Path != "/api/v1/nodes/a" || r.Header.Get("Content-Type") != "application/merge-patch+json" {
			t.Errorf("%s %s, %s", r.Method, r.URL, r.Header)
		}
		w.WriteHeader(http.StatusConflict)
		io.WriteString(w, `{"message":"the object has been modified"}`)
	}))
	defer s.Close()
	c, err := newCluster(&rest.Config{Host: s.URL})
	if err != nil {
		t.Fatal(err)
	}
	n := corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: "a", ResourceVersion: "7"}}
	for claim, body := range map[string]string{
		"c1": `{"metadata":{"resourceVersion":"7","annotations":{"muster.internal/cordoned":"c1"}},"spec":{"unschedulable":true}}`,
		"":   `{"metadata":{"resourceVersion":"7","annotations":{"muster.internal/cordoned":null}},"spec":{"unschedulable":false}}`,
	} {
		if err := c.cordon(t.Context(), n, claim); !apierrors.IsConflict(err) {
			t.Errorf("%v", err)
		}
		if json.Unmarshal([]byte(body), &want); !cmp.Equal(got, want) {
			t.Errorf("%s", cmp.Diff(want, got))
		}
		got, want = nil, nil
	}
}
