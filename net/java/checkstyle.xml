<?xml version="1.0"?>
<!DOCTYPE module PUBLIC "-//Checkstyle//DTD Checkstyle Configuration 1.3//EN"
    "https://checkstyle.org/dtds/configuration_1_3.dtd">
<module name="Checker">
  <!-- Checkstyle 8 cannot parse module declarations or sealed classes. -->
  <module name="BeforeExecutionExclusionFileFilter">
    <property name="fileNamePattern" value="(module-info|AnnulusException)\.java$"/>
  </module>
  <module name="FileTabCharacter"/>
  <module name="NewlineAtEndOfFile"/>
  <module name="LineLength"><property name="max" value="120"/></module>
  <module name="RegexpSingleline"><property name="format" value="\s$"/></module>
  <module name="TreeWalker">
    <module name="AvoidStarImport"/>
    <module name="UnusedImports"/>
    <module name="EqualsHashCode"/>
    <module name="ModifierOrder"/>
    <module name="NeedBraces"/>
    <module name="OneStatementPerLine"/>
    <module name="WhitespaceAfter"/>
    <module name="MethodLength"><property name="max" value="60"/></module>
    <!-- Every member of the API needs Javadoc. -->
    <module name="MissingJavadocType"/>
    <module name="MissingJavadocMethod"/>
    <module name="SuppressionXpathSingleFilter">
      <property name="files" value="/annulus/(internal|conformance)/"/>
      <property name="checks" value="MissingJavadoc"/>
    </module>
  </module>
</module>
