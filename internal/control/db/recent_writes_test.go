package db

import (
	"database/sql"
	"fmt"
	"reflect"
	"testing"
	"time"

	"muster.internal/api"
)

func TestFindEffect(t *testing.T) {
	unknown := writeEffect{table: "nodes"}
	for text, want := range map[string]writeEffect{
		"SELECT 1 FROM nodes":     {},
		"UPDATE tokens SET a = 1": {},
		"UPDATE nodes SET a = $1\nWHERE node_id = $2 AND (b = 1 OR c = 1)":        {"nodes", "node_id", []int{1}},
		"DELETE FROM nodes WHERE server_uuid = $1":                                {"nodes", "server_uuid", []int{0}},
		"INSERT INTO nodes (a, node_id) VALUES ($1, $2), ($3, $4)":                {"nodes", "node_id", []int{1, 3}},
		"INSERT INTO nodes (node_id) VALUES ($1) ON CONFLICT (a) DO NOTHING":      {"nodes", "node_id", []int{0}},
		"UPDATE nodes SET a = 1":                                                  unknown,
		"UPDATE nodes SET a = 1 WHERE b = $1":                                     unknown,
		"UPDATE nodes SET a = 1 WHERE node_id = $1 AND b = 1 OR c = 1":            unknown,
		"UPDATE nodes SET a = (SELECT 1 FROM disks WHERE node_id = $1 AND b = 1)": unknown,
		"INSERT INTO nodes (node_id) SELECT a FROM b":                             unknown,
		"INSERT INTO nodes (node_id) VALUES (lower($1))":                          unknown,
		"INSERT INTO nodes (a, node_id) VALUES ($1, '2')":                         unknown,
	} {
		if got := findEffect(text); !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %v, want %v", text, got, want)
		}
	}
}

func TestRecentWritesAreBounded(t *testing.T) {
	forEachEmptyDatabase(t, func(t *testing.T, url string, raw *sql.DB) {
		d := openDB(t, url)
		write := func(keys int) {
			check(t, d.Write(t.Context(), "test", time.Now(), api.SystemCaller, func(x *Tx) error {
				x.conn.written, x.wrote = RowKeys{}, true
				for i := range keys {
					x.conn.written["nodes.node_id"] = append(x.conn.written["nodes.node_id"], fmt.Sprint(i))
				}
				return nil
			}))
		}
		after := func(mark WriteMark) Writes {
			w, err := Load(t.Context(), d.Snapshot, "test", func(r *ReadTx) (Writes, error) { return FindWritesAfter(r, mark) })
			check(t, err)
			return w
		}
		write(1)
		first := after(WriteMark{}).Mark
		write(2)
		write(3)
		if w := after(first); w.Unknown || !w.Changed || len(w.Keys["nodes.node_id"]) != 5 {
			t.Errorf("after two commits: %+v", w)
		}
		if lost := (WriteMark{first.Position, "other keys"}); !after(lost).Unknown {
			t.Error("a commit that a failover lost was taken for the one in its place")
		}
		write(RecentKeys + pruneStep)
		if n := count(t, raw, "recent_writes"); n != 1 || !after(first).Unknown {
			t.Errorf("after too many keys: %d rows, unknown = %v", n, after(first).Unknown)
		}
	})
}
