package console

import (
	"encoding/csv"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"

	"muster.internal/api"
)

func TestExportedFieldsAreInert(t *testing.T) {
	for in, want := range map[string]string{
		"web-1": "web-1", "rack=r1": "rack=r1", "=1+1": "'=1+1", "+1": "'+1", "-1": "'-1", "@SUM(A1)": "'@SUM(A1)", "＝1": "'＝1",
		"\t=1": "' =1", "\r\n=1": "'  =1", "a\n=1": "a =1", `"=1`: `'"=1`, "a;=1; +2": "a;'=1;' +2",
	} {
		if got := inertField(in); got != want {
			t.Errorf("%q is exported as %q, want %q", in, got, want)
		}
	}
}

func TestExportCoversEveryPage(t *testing.T) {
	const machines = 10_000
	requests, failAt := 0, 0
	c := New(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if r.URL.Path != "/v1/machine-views" {
			json.NewEncoder(w).Encode(api.Operator{Name: "alice", Role: api.Viewer})
			return
		}
		if requests++; requests == failAt || r.FormValue("selector") != "rack=r1" {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		var page api.MachineViewPage
		from, _ := strconv.Atoi(r.FormValue("after"))
		limit, _ := strconv.Atoi(r.FormValue("limit"))
		for n := from; n < from+limit; n++ {
			page.Items = append(page.Items, api.MachineView{Name: fmt.Sprint("m", n), Serial: "=cmd", OS: "debian 13"})
		}
		if from+limit < machines {
			page.Next = strconv.Itoa(from + limit)
		}
		json.NewEncoder(w).Encode(page)
	}), Options{})
	export := func() *httptest.ResponseRecorder {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "/machines.csv?selector=rack%3Dr1&columns=load,os&after=5000", nil)
		r.AddCookie(&http.Cookie{Name: sessionCookie, Value: "token"})
		c.ServeHTTP(w, r)
		return w
	}
	rows, err := csv.NewReader(export().Body).ReadAll()
	if err != nil || len(rows) != machines+1 || requests != 10 {
		t.Fatalf("%d rows after %d requests: %v", len(rows), requests, err)
	}
	if got := strings.Join(slices.Concat(rows[0], rows[machines]), ","); got != "name,serial,os,cpu_percent,memory_percent,load1,m9999,'=cmd,debian 13,,," {
		t.Errorf("the first and the last row are %s", got)
	}
	failAt = requests + 2
	if w := export(); w.Code == http.StatusOK || strings.Contains(w.Body.String(), "m0,") {
		t.Errorf("after a failure, the status is %d with %d bytes", w.Code, w.Body.Len())
	}
}

func TestEveryColumnFillsItsHeaders(t *testing.T) {
	for _, c := range machineColumns {
		for _, m := range []api.MachineView{{}, {Load: new(api.Load)}} {
			if got := machineRecord(&m, []machineColumn{c}); len(got) != max(len(c.headers), 1) {
				t.Errorf("column %s has the fields %q and the headers %q", c.key, got, c.headers)
			}
		}
	}
}
