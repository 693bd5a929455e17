// Command replica is a minimal replicated service for tests. It responds with
// its name once it has caught up.
package main

import (
	"fmt"
	"net/http"
	"os"
	"time"
)

// catchUp is the simulated time to copy data from the other replicas.
const catchUp = 1500 * time.Millisecond

func main() {
	began := time.Now()
	behind := func(w http.ResponseWriter) bool {
		if time.Since(began) < catchUp {
			http.Error(w, "catching up", http.StatusServiceUnavailable)
			return true
		}
		return false
	}
	http.HandleFunc("/up", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("/caught-up", func(w http.ResponseWriter, _ *http.Request) { behind(w) })
	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		if !behind(w) {
			fmt.Fprint(w, os.Args[2])
		}
	})
	fmt.Fprintln(os.Stderr, http.ListenAndServe(os.Args[1], nil))
	os.Exit(1)
}
