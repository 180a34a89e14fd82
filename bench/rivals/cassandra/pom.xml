<?xml version="1.0" encoding="UTF-8"?>
<!-- Only fetches Cassandra, for ../install.sh. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <groupId>annulus</groupId>
  <artifactId>cassandra-libraries</artifactId>
  <version>0</version>
  <packaging>pom</packaging>

  <!-- Without Cassandra's own list, Maven would choose other versions of some indirect dependencies. -->
  <dependencyManagement>
    <dependencies>
      <dependency>
        <groupId>org.apache.cassandra</groupId>
        <artifactId>cassandra-parent</artifactId>
        <version>${cassandra.version}</version>
        <type>pom</type>
        <scope>import</scope>
      </dependency>
    </dependencies>
  </dependencyManagement>

  <properties>
    <cassandra.version>5.0.9</cassandra.version>
    <cpu>x86_64</cpu>
  </properties>

  <dependencies>
    <dependency>
      <groupId>org.apache.cassandra</groupId>
      <artifactId>cassandra-all</artifactId>
      <version>${cassandra.version}</version>
    </dependency>
    <!-- Cassandra's default provider of digests and ciphers, in native code. -->
    <dependency>
      <groupId>software.amazon.cryptools</groupId>
      <artifactId>AmazonCorrettoCryptoProvider</artifactId>
      <version>2.2.0</version>
      <classifier>linux-${cpu}</classifier>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
      </plugin>
    </plugins>
  </build>
</project>
