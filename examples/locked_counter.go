// Increments a counter under a lock, and prints each value that it writes. Run several copies at the same time:
//
//	go run examples/locked_counter.go [INCREMENTS [LEASE_SECONDS]]
//
// KVSTORE_ENDPOINTS lists the nodes' URLs, separated by commas, and KVSTORE_TOKEN is the access token, if any.
// Copy Client into your program. docs/guides/http.md and locks.md explain its rules.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	timeout  = 2 * time.Second  // Short, so that a renewal can try another node before the lease ends.
	retryFor = 2 * time.Minute  // Well within the ten minutes for which the cluster remembers an idempotency key.
	lockWait = 10 * time.Second // A longer wait takes several requests, so that a hung node is noticed.
)

// Client is safe for concurrent use.
type Client struct {
	Nodes   []string
	Token   string
	current atomic.Int32
}

// Request describes one call. Wait is the time for which the node may queue it for a lock.
// Session points to the KV-Session, which starts as "new". The call updates it, so do not share it between goroutines.
type Request struct {
	Method, Path string
	Headers      map[string]string
	Body         []byte
	Wait         time.Duration
	Session      *string
}

// Problem is an error response. Its Code is "outcome-unknown" if a write may have been applied, and "unavailable" if
// the retries ended and nothing was changed.
type Problem struct {
	Code, Detail, Outcome string
	Parameter             string
	Forgotten             bool
	status                int
	retryAfter            time.Duration
}

func (p *Problem) Error() string { return p.Detail }

func hasCode(err error, code string) bool {
	var problem *Problem
	return errors.As(err, &problem) && problem.Code == code
}

// uuid7 returns a version 7 UUID: the time in milliseconds, followed by random bits.
func uuid7() (string, error) {
	random := make([]byte, 10)
	if _, err := rand.Read(random); err != nil {
		return "", err
	}
	random[0], random[2] = random[0]&0x0f|0x70, random[2]&0x3f|0x80
	now := time.Now().UnixMilli()
	return fmt.Sprintf("%08x-%04x-%x-%x-%x", now>>16, now&0xffff, random[:2], random[2:4], random[4:]), nil
}

// Do sends a request to one node after another until one gives a final response, and returns the body.
// The level is the one in Path, or else the default of the prefix or the node. A strong write is applied at most once,
// and so is a weak increment, append or batch. An Idempotency-Key in Headers replaces the generated one.
func (c *Client) Do(ctx context.Context, r Request) ([]byte, error) {
	header := http.Header{}
	for name, value := range r.Headers {
		header.Set(name, value)
	}
	if c.Token != "" {
		header.Set("Authorization", "Bearer "+c.Token)
	}
	if r.Session != nil {
		header.Set("KV-Session", *r.Session)
	}
	_, rawQuery, _ := strings.Cut(r.Path, "?")
	query, _ := url.ParseQuery(rawQuery)
	isRead := r.Method == "GET" || r.Method == "HEAD" || query.Has("max-staleness")
	isWrite := !isRead && !strings.HasPrefix(r.Path, "/v1/locks/")
	mayRepeat := !isWrite || strings.HasPrefix(r.Path, "/v1/kv/") // Repeating a put, patch or delete gives the same value.
	isChange := r.Method == "PATCH" || strings.HasPrefix(r.Path, "/v1/incr/") || strings.HasPrefix(r.Path, "/v1/append/")
	hasOwnKey := header.Get("Idempotency-Key") != ""
	hasKey := hasOwnKey || isWrite && query.Get("consistency") != "weak" && query.Get("consistency") != "eventual"
	id, err := uuid7()
	if err != nil {
		return nil, err
	}
	deadline := time.Now().Add(retryFor).Round(0) // Round selects the wall clock, which also runs during a suspend.
	for mayBeApplied := false; ; {
		parameters := "timeout=" + duration(timeout)
		if hasKey && !hasOwnKey {
			header.Set("Idempotency-Key", id)
			parameters += "&idempotency=logged"
		} else if !hasKey && isChange && !query.Has("change_id") {
			parameters += "&change_id=" + id // If anything on the way resends a weak change, the node counts it once.
		}
		// net/http silently resends some requests if a reused connection fails, and reports only the last try.
		var sends atomic.Int32
		trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { sends.Add(1) }}
		node := c.current.Load()
		body, err := attempt(httptrace.WithClientTrace(ctx, trace), c.Nodes[node], r, header, parameters)
		if err == nil {
			return body, nil
		}
		mayBeApplied = mayBeApplied || sends.Load() > 1
		pause := 100 * time.Millisecond
		if p, ok := err.(*Problem); ok {
			if p.Forgotten {
				return nil, p
			}
			if hasKey && !hasOwnKey && p.Parameter == "idempotency" && (mayRepeat || !mayBeApplied) {
				hasKey = false // The default level is weak or eventual, which works only without the key.
				header.Del("Idempotency-Key")
				continue
			}
			if p.status < 500 && p.status != 408 && p.status != 429 && p.Outcome != "unknown" {
				// Only these statuses come from the data, and only with a key do they cover the earlier attempts.
				isFromData := p.Code != "" && (p.status == 404 || p.status == 409 || p.status == 410 || p.status == 412)
				if isRead || !mayBeApplied || isFromData && (hasKey || !isWrite) {
					return nil, p
				}
				return nil, &Problem{Code: "outcome-unknown", Detail: "Outcome unknown: a retry was rejected. " + p.Detail}
			}
			pause += p.retryAfter
		}
		mayBeApplied = mayBeApplied || sends.Load() > 0 && !isNotApplied(err)
		if ctx.Err() == nil {
			c.current.Store((node + 1) % int32(len(c.Nodes)))
		}
		if mayBeApplied && !hasKey && !mayRepeat || !sleep(ctx, pause) || time.Now().After(deadline) {
			if isRead || !mayBeApplied {
				return nil, &Problem{Code: "unavailable", Detail: "Unavailable: " + err.Error()}
			}
			return nil, &Problem{Code: "outcome-unknown", Detail: "Outcome unknown: no final response. " + err.Error()}
		}
	}
}

// isNotApplied returns true if a node says that it changed nothing.
func isNotApplied(err error) bool {
	p, ok := err.(*Problem)
	return ok && (p.Outcome == "not-applied" || p.Outcome == "none")
}

func attempt(ctx context.Context, node string, r Request, header http.Header, parameters string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, r.Wait+timeout+time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, r.Method, node+r.Path, bytes.NewReader(r.Body))
	if err != nil {
		return nil, &Problem{Detail: err.Error()}
	}
	request.Header = header
	request.URL.RawQuery = strings.TrimPrefix(request.URL.RawQuery+"&"+parameters, "&")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if session := response.Header.Get("KV-Session"); session != "" && r.Session != nil {
		*r.Session = session
	}
	body, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode < 300 {
		return body, err
	}
	problem := &Problem{Detail: response.Status, status: response.StatusCode}
	problem.retryAfter, _ = time.ParseDuration(response.Header.Get("Retry-After") + "s")
	_ = json.Unmarshal(body, problem) // The error of a proxy may not be JSON.
	return nil, problem
}

// WithLock waits for a lock, and runs work. The work must send the headers in fence with every read and write, and
// should stop when held is done, because the lease may then have expired.
func (c *Client) WithLock(
	ctx context.Context, name string, lease time.Duration, work func(held context.Context, fence map[string]string) error,
) error {
	path := "/v1/locks/" + escape(name)
	token, fence, err := c.acquire(ctx, path, lease)
	if err != nil {
		return err
	}
	headers := map[string]string{"KV-Lock-Token": token}
	held, lose := context.WithCancel(ctx)
	defer func() {
		lose()
		releasing, cancel := context.WithTimeout(context.Background(), lease)
		defer cancel()
		// A failed release does not undo the work, and the lease expires by itself.
		_, _ = c.Do(releasing, Request{Method: "DELETE", Path: path, Headers: headers})
	}()
	renew := func() (left time.Duration, err error) {
		sentAt := time.Now()
		_, err = c.Do(held, Request{Method: "PUT", Path: path, Headers: headers})
		return lease - time.Since(sentAt), err
	}
	left, err := renew() // The lease began at an unknown moment of the wait.
	if err != nil {
		return err
	}
	expiry := time.AfterFunc(left, lose)
	go func() {
		defer expiry.Stop()
		defer lose()
		for sleep(held, lease/3) {
			left, err := renew()
			if err != nil {
				return
			}
			expiry.Reset(left)
		}
	}()
	return work(held, map[string]string{"KV-Fence": fmt.Sprintf("%s=%d", escape(name), fence)})
}

func (c *Client) acquire(ctx context.Context, path string, lease time.Duration) (token string, fence int64, err error) {
	host, _ := os.Hostname()
	owner := fmt.Sprintf("%s:%d", host, os.Getpid())
	body, _ := json.Marshal(map[string]string{"owner": owner, "ttl": duration(lease), "wait": duration(lockWait)})
	for startedAt := time.Now(); ; {
		waited := fmt.Sprintf("%ds", time.Since(startedAt)/time.Second)
		headers := map[string]string{"Content-Type": "application/json", "KV-Waited": waited}
		response, err := c.Do(ctx, Request{Method: "POST", Path: path, Headers: headers, Body: body, Wait: lockWait})
		if hasCode(err, "lock-held") {
			continue
		}
		var grant struct {
			Token string
			Fence int64
		}
		if err == nil {
			err = json.Unmarshal(response, &grant)
		}
		return grant.Token, grant.Fence, err
	}
}

// escape percent-encodes a key or a lock name. url.PathEscape would leave "=", which KV-Fence does not accept.
func escape(name string) string { return strings.ReplaceAll(url.QueryEscape(name), "+", "%20") }

func duration(d time.Duration) string { return fmt.Sprintf("%dms", d.Milliseconds()) }

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
	return ctx.Err() == nil
}

func (c *Client) increment(held context.Context, fence map[string]string) error {
	path := "/v1/kv/" + escape("app/counter") + "?consistency=strong"
	value := 0
	body, err := c.Do(held, Request{Method: "GET", Path: path, Headers: fence})
	if held.Err() != nil {
		return &Problem{Code: "lock-lost", Detail: "Lock lost: the lease was not renewed."}
	}
	if err == nil {
		value, err = strconv.Atoi(string(body))
	}
	if err != nil && !hasCode(err, "not-found") {
		return err
	}
	// The write does not use held. Even after the lock is lost, only its retries can tell whether it was applied.
	next := strconv.Itoa(value + 1)
	_, err = c.Do(context.Background(), Request{Method: "PUT", Path: path, Headers: fence, Body: []byte(next)})
	if err == nil {
		fmt.Println(next)
	}
	return err
}

func argument(index, fallback int) int {
	if index >= len(os.Args) {
		return fallback
	}
	number, err := strconv.Atoi(os.Args[index])
	if err != nil {
		log.Fatal(err)
	}
	return number
}

func main() {
	endpoints := os.Getenv("KVSTORE_ENDPOINTS")
	if endpoints == "" {
		endpoints = "http://127.0.0.1:7001,http://127.0.0.1:7002,http://127.0.0.1:7003"
	}
	client := &Client{Nodes: strings.Split(endpoints, ","), Token: os.Getenv("KVSTORE_TOKEN")}
	increments, lease := argument(1, 10), time.Duration(argument(2, 10))*time.Second
	for done := 0; done < increments; {
		switch err := client.WithLock(context.Background(), "app/counter-lock", lease, client.increment); {
		case err == nil:
			done++
		case hasCode(err, "lock-lost") || hasCode(err, "fenced"):
			log.Print(err) // Nothing was written, so start again with a new grant.
		default:
			log.Fatal(err)
		}
	}
}
