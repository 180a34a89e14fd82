// The configuration of a Cassandra node and its JVM.

package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
)

// Only the main thread has the signal that kills this process with its parent, so that thread must call exec.
func init() { runtime.LockOSThread() }

type object = map[string]any

const jvmOptions = `-Xms2g -Xmx2g -XX:+AlwaysPreTouch -XX:+UseG1GC -XX:MaxGCPauseMillis=300 -XX:G1HeapRegionSize=16m
	-XX:+UnlockExperimentalVMOptions -XX:G1NewSizePercent=50 -XX:MaxTenuringThreshold=2
	-XX:InitiatingHeapOccupancyPercent=70 -XX:+ParallelRefProcEnabled -XX:+PerfDisableSharedMem -XX:+ExitOnOutOfMemoryError
	-Djava.net.preferIPv4Stack=true -Dio.netty.tryReflectionSetAccessible=true -Djdk.attach.allowAttachSelf=true
	-Dcassandra-foreground=yes -Dcassandra.storagedir=data -Dlogback.configurationFile=logback.xml`

// The warm-up pauses its load so that the compilers can catch up, and reads the CPU time of their threads. The JVM
// must therefore keep both its queued methods and those threads.
const compilerOptions = "-XX:TieredCompileTaskTimeout=600000 -XX:-UseDynamicNumberOfCompilerThreads"

// The internals of the JDK that Cassandra uses.
const openPackages = `java.base/java.io java.base/java.lang java.base/java.lang.module java.base/java.lang.reflect
	java.base/java.math java.base/java.net java.base/java.nio java.base/java.util java.base/java.util.concurrent
	java.base/java.util.concurrent.atomic java.base/jdk.internal.loader java.base/jdk.internal.math
	java.base/jdk.internal.misc java.base/jdk.internal.module java.base/jdk.internal.ref
	java.base/jdk.internal.reflect java.base/sun.nio.ch java.rmi/sun.rmi.registry java.rmi/sun.rmi.server
	java.sql/java.sql jdk.management/com.sun.management.internal`

const logging = `<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%date %level %logger{0}: %message%n</pattern></encoder>
  </appender>
  <root level="WARN"><appender-ref ref="console"/></root>
</configuration>
`

// findJar returns the path of a library that install.sh has fetched.
func findJar(name string) (string, error) {
	program, err := os.Executable()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(program, "../../lib/annulus-cassandra")
	// The error below also covers a missing directory.
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), name+"-") {
			return filepath.Join(dir, entry.Name()), nil
		}
	}
	return "", fmt.Errorf("cannot find %s in %s; run bench/rivals/install.sh", name, dir)
}

func findJava() (string, error) {
	java := "java"
	if home := os.Getenv("JAVA_HOME"); home != "" {
		java = filepath.Join(home, "bin/java")
	}
	command := exec.Command(java, "-fullversion")
	if version, err := command.CombinedOutput(); err != nil || !strings.Contains(string(version), `"17`) {
		return "", fmt.Errorf("cannot run Cassandra 5: %s is not Java 17; set JAVA_HOME", command.Path)
	}
	return command.Path, nil
}

// findJemalloc returns the allocator that Cassandra recommends, or "" if it is not installed.
func findJemalloc() string {
	for _, dir := range []string{"/usr/lib/*64-linux-gnu", "/usr/lib64", "/usr/lib"} {
		if paths, _ := filepath.Glob(dir + "/libjemalloc.so.2"); len(paths) > 0 {
			return paths[0]
		}
	}
	return ""
}

func printVersion() error {
	jar, err := findJar("cassandra-all")
	if err != nil {
		return err
	}
	fmt.Println("Cassandra", strings.TrimSuffix(strings.TrimPrefix(filepath.Base(jar), "cassandra-all-"), ".jar"))
	_, err = findJava()
	return err
}

func configuration(o options) object {
	host := o.hosts()[o.index]
	return object{
		"cluster_name":          "annulus-bench",
		"listen_address":        host,
		"rpc_address":           host,
		"storage_port":          o.peerPort,
		"native_transport_port": o.port,
		"endpoint_snitch":       "SimpleSnitch",
		"seed_provider": []object{{
			"class_name": "org.apache.cassandra.locator.SimpleSeedProvider",
			"parameters": []object{{"seeds": strings.Join(o.hosts(), ",")}},
		}},

		// Evenly spaced tokens balance the coordinators, and let all nodes start at once.
		"partitioner":    "org.apache.cassandra.dht.Murmur3Partitioner",
		"num_tokens":     1,
		"initial_token":  fmt.Sprint(int64(math.MaxUint64 / uint64(o.nodes) * uint64(o.index))),
		"auto_bootstrap": false,

		// A replica syncs a write before it acknowledges it.
		"commitlog_sync": "batch",

		// Faster than the defaults, which remain compatible with Cassandra 4.
		"storage_compatibility_mode": "NONE",
		"commitlog_disk_access_mode": "auto",
		"memtable_allocation_type":   "offheap_objects",
		"memtable":                   object{"configurations": object{"default": object{"class_name": "TrieMemtable"}}},
		"sstable":                    object{"selected_format": "bti"},
		"paxos_variant":              "v2",
		// With this, a transaction is durable before its commit phase, so the client need not wait for that phase.
		"paxos_state_purging": "repaired",
	}
}

func addEncryption(config object, o options) error {
	if o.tls == "off" {
		return nil
	}
	certificate, certificateErr := os.ReadFile(o.certificate)
	key, keyErr := os.ReadFile(o.key)
	if err := errors.Join(certificateErr, keyErr); err != nil {
		return err
	}
	factory := object{
		"class_name": "org.apache.cassandra.security.PEMBasedSslContextFactory",
		"parameters": object{
			"private_key":          string(key) + string(certificate),
			"trusted_certificates": string(certificate),
		},
	}
	config["client_encryption_options"] = object{"enabled": true, "optional": false, "ssl_context_factory": factory}
	if o.tls == "all" {
		config["server_encryption_options"] = object{
			"internode_encryption": "all", "optional": false, "ssl_context_factory": factory,
		}
	}
	return nil
}

func writeConfiguration(path string, o options) error {
	config := configuration(o)
	if o.isSaturated {
		// Deep pipelines queue requests for seconds on a small host.
		for _, name := range []string{"read_request_timeout", "write_request_timeout", "cas_contention_timeout"} {
			config[name] = "10s"
		}
	}
	if err := addEncryption(config, o); err != nil {
		return err
	}
	// JSON is valid YAML.
	text, err := json.MarshalIndent(config, "", "  ")
	if err != nil {
		return err
	}
	return errors.Join(os.WriteFile(path, text, 0o600), os.WriteFile("logback.xml", []byte(logging), 0o600))
}

// runNode replaces this process, so that the parent signals and measures the JVM itself.
func runNode(o options) error {
	java, javaErr := findJava()
	agent, agentErr := findJar("jamm")
	path, pathErr := filepath.Abs("cassandra.yaml")
	if err := errors.Join(javaErr, agentErr, pathErr); err != nil {
		return err
	}
	if err := writeConfiguration(path, o); err != nil {
		return err
	}
	line := append([]string{java}, strings.Fields(jvmOptions+" "+compilerOptions)...)
	for name := range strings.FieldsSeq(openPackages) {
		line = append(line, "--add-opens", name+"=ALL-UNNAMED")
	}
	line = append(line,
		"-Dcassandra.config="+(&url.URL{Scheme: "file", Path: path}).String(),
		// A killed JVM leaves its unpacked native libraries behind.
		"-Djava.io.tmpdir="+filepath.Dir(path),
		"-javaagent:"+agent,
		"-classpath", filepath.Join(filepath.Dir(agent), "*"),
		"org.apache.cassandra.service.CassandraDaemon")
	if library := findJemalloc(); library != "" {
		if err := os.Setenv("LD_PRELOAD", library); err != nil {
			return err
		}
		line = slices.Insert(line, 1, "-Dcassandra.libjemalloc="+library)
	}
	return syscall.Exec(java, line, os.Environ())
}
